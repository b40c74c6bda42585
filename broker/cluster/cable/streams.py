"""Streams in a cluster. The shared logs carry the stored messages, and events carry the others."""

from __future__ import annotations

import asyncio

from broker.cable.streams import CableStreams
from broker.cluster.cable.gaps import SharedGaps
from broker.cluster.node import Node
from broker.errors import StoreUnavailable
from broker.packet.message import Message
from broker.queues.storage import Logs
from broker.runtime.futures import start_task
from broker.runtime.timing import sleep

EVENT = "cable_transient"
RETRY_SECONDS = 0.25
SYNC_SECONDS = 2  # for all nodes to confirm that they record a new stream


class ClusterStreams(CableStreams):
    logs: Logs
    gaps: SharedGaps

    def __init__(self, node: Node, logs: Logs) -> None:
        super().__init__(node.core, logs)
        self._node = node
        self.gaps = SharedGaps(node, self.tell_of_gap)
        node.on_event(EVENT, self._on_event)

    async def prepare(self, topic_name: str) -> None:
        """Wait out a short outage, because a client does not repeat a rejected subscription."""
        while True:
            try:
                await self.logs.refresh()  # the client may bring an offset from a node that is further ahead
                await self.define(topic_name)
                return
            except StoreUnavailable:
                if self._node.state != "unavailable":
                    raise
            await sleep(RETRY_SECONDS)

    async def define(self, topic_name: str) -> None:
        """Do not wait for the lease of a node that has just died: clients would give up before that."""
        if topic_name in self.logs:
            return
        task = start_task(self.logs.define(topic_name))
        try:
            while not task.done() and topic_name not in self.logs:
                await asyncio.wait([task], timeout=SYNC_SECONDS)
            if task.done():
                task.result()
        finally:
            task.cancel()

    def send_unrecorded(self, message: Message, excluded: str = "") -> None:
        self._node.emit(EVENT, b"%b %b" % (excluded.encode(), self._node.codec.encode(message)))
        super().send_unrecorded(message, excluded)

    def _on_event(self, sender_id: str, data: bytes) -> None:
        excluded, _, encoded = data.partition(b" ")
        for message in self._node.codec.decode_all(encoded):
            super().send_unrecorded(message, excluded.decode())
