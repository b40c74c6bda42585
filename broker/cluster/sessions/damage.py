"""Lists the sessions of which NATS has lost a part, on all nodes and across restarts."""

from __future__ import annotations

import json
import logging
from collections.abc import Iterator
from contextlib import suppress

from broker.cluster.errors import WriteConflict
from broker.cluster.node import Node
from broker.core.service import Name, Problem
from broker.runtime.diagnostics import quote
from broker.runtime.timing import sleep

log = logging.getLogger("broker.cluster")

KIND = "damage"
LISTED_SECONDS = 24 * 3600
EXPIRY_INTERVAL_SECONDS = 60


class DamagedSessions:
    def __init__(self, node: Node) -> None:
        self._node = node

    async def report(self, client_id: str, loss: str) -> None:
        """*loss* continues a sentence that begins with the session's name."""
        log.error("session %s %s", quote(client_id), loss)
        shared = self._node.shared
        value = json.dumps({"at": self._node.core.store_time.now(), "loss": loss}).encode()
        await shared.reach(await shared.put(KIND, client_id, value))

    def problems(self) -> Iterator[Problem]:
        if records := self._node.shared.copy(KIND).values():
            latest = max(records, key=lambda record: record.sequence)
            example = f"session {quote(latest.name)} {json.loads(latest.value)['loss']}"
            text = f"damaged sessions were found in the last day ({len(records)}), so check the NATS servers"
            yield Problem(f"{text}: {example}", names=(Name("client", latest.name),), is_shared=True)

    async def expire_forever(self) -> None:
        node = self._node
        while True:
            for record in tuple(node.shared.copy(KIND).values()) if node.members.is_first() else ():
                if node.core.store_time.now() - json.loads(record.value)["at"] > LISTED_SECONDS:
                    with suppress(WriteConflict):
                        await node.shared.delete(KIND, record.name, record.sequence)
            await sleep(EXPIRY_INTERVAL_SECONDS)
