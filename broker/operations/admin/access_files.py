"""Notices when the nodes of a cluster have different passwords or access rules."""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import Iterator

from broker.core.cluster import ClusterNode
from broker.core.slices import Step
from broker.core.state import Core
from broker.errors import MqttError
from broker.operations.node_requests import FINGERPRINTS_COMMAND
from broker.runtime.diagnostics import quote

log = logging.getLogger("broker.cluster")

CHECK_SECONDS = 15
ANSWER_SECONDS = 5
KINDS = {"passwords": "passwords (auth.password_file)", "rules": "access rules (acl.file)"}


class AccessFileCheck:
    """Compares digests of what the nodes have loaded. Comments and the order of lines do not count."""

    def __init__(self, cluster: ClusterNode, core: Core) -> None:
        self._cluster = cluster
        self._core = core
        self._versions: list[object] = []  # of the contents that `_digests` describe
        self._digests: dict[str, str] = {}
        self._check_at = 0.0
        self.warnings: list[str] = []
        cluster.on_command(FINGERPRINTS_COMMAND, self._answer)

    async def _own_digests(self) -> dict[str, str]:
        from broker.operations.users.accounts import Accounts

        accounts = Accounts(self._core)
        versions = accounts.versions()
        if not self._digests or list(map(id, versions)) != list(map(id, self._versions)):
            digests = await asyncio.to_thread(accounts.fingerprints)
            self._digests = digests
            self._versions = versions
        return self._digests

    async def _answer(self, request: bytes) -> bytes:
        return json.dumps([self._cluster.name, await self._own_digests()]).encode()

    async def compare(self) -> list[str]:
        """Ask the other nodes now, and return the warnings."""
        if self._cluster.problem():
            return self.warnings
        try:
            answers = await self._cluster.ask_all(FINGERPRINTS_COMMAND, timeout=ANSWER_SECONDS)
        except MqttError:  # the node has just been fenced
            return self.warnings
        others = dict(map(json.loads, answers.values()))
        own = await self._own_digests()
        warnings = []
        for kind, files in KINDS.items():
            if names := sorted(name for name, digests in others.items() if digests[kind] != own[kind]):
                warnings.append(
                    f"the {files} of {', '.join(map(quote, names))} differ from those of "
                    f"{quote(self._cluster.name)}; copy the right file to every host and reload"
                )
        for text in set(warnings).difference(self.warnings):
            log.warning("%s", text)
        self.warnings = warnings
        return warnings

    def sweep(self, now: float) -> Iterator[Step]:
        if now >= self._check_at:
            self._check_at = now + CHECK_SECONDS
            yield self.compare()
