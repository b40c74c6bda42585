"""Bans, stored as shared records, so that they also reach a node that joins later."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress

from broker.cluster.node import Node
from broker.cluster.records import Record
from broker.core.ban_service import BanService
from broker.core.slices import Step
from broker.errors import BrokerError

KIND = "ban"


class SharedBanService(BanService):
    def __init__(self, node: Node) -> None:
        super().__init__(node.core)
        self._node = node
        self._is_check_waiting = False
        node.shared.watch(KIND, self._on_record)

    def _on_record(self, record: Record) -> None:
        self.table.apply(record.name, record.value)
        if record.value and not self._is_check_waiting:
            self._is_check_waiting = True
            self._node.core.slicer.add(self._check_clients())

    def _check_clients(self) -> Iterator[None]:
        self._is_check_waiting = False
        yield from self._node.core.access.end_invalid_logins()

    async def save(self, key: str, stored: bytes) -> None:
        node = self._node
        node.check_available()
        await node.shared.reach(await node.shared.put(KIND, key, stored))
        await node.try_sync()

    def discard(self, key: str) -> Step:
        record = self._node.shared.copy(KIND).get(key)
        self.table.apply(key, b"")
        is_responsible = self._node.is_available and self._node.members.is_first()
        return self._delete(record) if record is not None and is_responsible else None

    async def _delete(self, record: Record) -> None:
        with suppress(BrokerError):  # it has just been renewed, or the next start deletes it
            await self._node.shared.delete(KIND, record.name, record.sequence)
