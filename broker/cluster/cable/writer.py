"""Writes records in the background, for callers that cannot wait."""

from __future__ import annotations

import asyncio
from collections import OrderedDict

from broker.cluster.node import Node
from broker.cluster.records import Records

WRITES_IN_FLIGHT = 64


class RecordWriter:
    """Writes records of one kind. Only the latest value of a name waits, which bounds the memory."""

    def __init__(self, node: Node, records: Records, kind: str) -> None:
        self._node = node
        self._records = records
        self._kind = kind
        self._waiting: OrderedDict[str, bytes] = OrderedDict()
        self._task: asyncio.Task[None] | None = None

    def put(self, name: str, value: bytes) -> None:
        """Write a value. One that is too large for NATS deletes the record, which would be out of date."""
        self._waiting[name] = value if len(value) <= self._records.max_value_bytes(name) else b""
        if self._task is None or self._task.done():
            self._task = self._node.spawn(self._run())

    def delete(self, name: str) -> None:
        self.put(name, b"")

    def discard(self) -> None:
        """Forget the writes that have not begun."""
        self._waiting.clear()

    async def flush(self) -> None:
        if self._task is not None:
            await asyncio.wait([self._task])

    async def _run(self) -> None:
        waiting = self._waiting
        while waiting:
            batch = [waiting.popitem(last=False) for _ in range(min(len(waiting), WRITES_IN_FLIGHT))]
            await asyncio.gather(*(self._write(name, value) for name, value in batch))

    async def _write(self, name: str, value: bytes) -> None:
        if value:
            await self._records.put(self._kind, name, value)
        else:
            await self._records.delete(self._kind, name)
