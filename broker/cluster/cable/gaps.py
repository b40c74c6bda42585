"""Gaps as shared records, because one node reads the Redis channel and all nodes have clients."""

from __future__ import annotations

from collections.abc import Callable

from broker.cable.gaps import ALL_STREAMS, Gaps
from broker.cluster.cable.writer import RecordWriter
from broker.cluster.node import Node
from broker.cluster.records import Record

KIND = "cablegap"  # named by Topic Name or ALL_STREAMS, with the end in Unix milliseconds
ADAPTER = "$adapter"  # the name of one more record, which no stream can have


class SharedGaps(Gaps):
    def __init__(self, node: Node, tell_clients: Callable[[str], None]) -> None:
        super().__init__(node.core, tell_clients)
        self.writer = RecordWriter(node, node.shared, KIND)
        self._adapter = b""
        node.shared.watch(KIND, self._on_record, keep_copy=False)

    def _on_record(self, record: Record) -> None:
        if record.name == ADAPTER:
            self._adapter = record.value
        elif record.value and int(record.value) > self._ends_ms.get(record.name, 0):
            self._apply(record.name, int(record.value))

    def discard(self) -> None:
        """Forget what may not have been stored. Joining again reads the records."""
        self.writer.discard()
        self._adapter = b""

    def share(self, topic_name: str, end_ms: int) -> None:
        self.writer.put(topic_name, b"%d" % end_ms)
        if topic_name == ALL_STREAMS:
            for name in self._ends_ms.keys() - {ALL_STREAMS}:
                self.writer.delete(name)

    def read_adapter(self) -> bytes:
        return self._adapter

    def write_adapter(self, value: bytes) -> None:
        self._adapter = value
        self.writer.put(ADAPTER, value)
