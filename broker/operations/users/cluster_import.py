"""Imports users on all nodes. Every node checks the import before any applies it.

Only the node that got the request records the lines in NATS, and it does that last, because it takes longest.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import cache, partial
from typing import Any

from broker.errors import ConfigError
from broker.mqtt.state import MqttState
from broker.operations.node_requests import IMPORT_USERS, Json, NodeRequests
from broker.operations.users.access_record import AccessRecord
from broker.operations.users.accounts import Accounts, ChangedLine
from broker.operations.users.removals import Removals
from broker.operations.users.user_changes import UserChanges
from broker.runtime.diagnostics import quote


class ClusterImport:
    def __init__(
        self,
        core: MqttState,
        nodes: NodeRequests,
        record: AccessRecord,
        removals: Removals,
        run_alone: Callable[..., Awaitable[Any]],
    ) -> None:
        """*run_alone* calls a coroutine function under the lock of reloads."""
        self._core = core
        self._nodes = nodes
        self._record = record
        self._removals = removals
        self._run_alone = run_alone
        nodes.handlers[IMPORT_USERS] = self._answer

    async def run(self, arguments: Json) -> Json:
        """Return the report. Raise BrokerError."""
        await self._nodes.call_all(IMPORT_USERS, arguments | {"check": True}, is_trial=True)
        changes = await self._run_alone(partial(self._import_here, **arguments))
        try:
            return {**changes.report, **await self._nodes.call_all(IMPORT_USERS, arguments)}
        finally:
            await self._run_alone(partial(self._save, arguments["listener"], changes.accounts.changed_lines))

    async def _import_here(self, listener: str, **arguments: Any) -> UserChanges:
        changes = UserChanges(self._core, self._removals, listener)
        await changes.import_users(**arguments)
        return changes

    async def _answer(self, **arguments: Any) -> Json:
        changes = await self._run_alone(partial(self._import_here, **arguments))
        without_hash = {each.removesuffix(":") for each in arguments["users"]}
        if lacking := without_hash.intersection(changes.report["added"]):
            raise ConfigError(f"it has no password for {quote(min(lacking))}, and the import gives none")
        return {}

    async def _save(self, listener: str, lines: list[ChangedLine]) -> None:
        """Leave out the lines that another change has replaced meanwhile."""
        accounts = Accounts(self._core, listener)
        rules_of = cache(lambda subject: set(accounts.rules_of(subject)))

        def is_in_force(line: ChangedLine) -> bool:
            if line.rule:
                return (line.rule in rules_of(line.subject)) == bool(line.value)
            return line.value == accounts.hash_of(str(line.subject))

        await self._record.save(listener, list(filter(is_in_force, lines)))
