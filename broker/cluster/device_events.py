"""Sends online and offline events to the subscribers on all nodes.

A node does not know the subscriptions of the others. So one that has a subscriber for `$SYS` keeps a shared
record fresh, and all nodes put their events in the cluster's log while it is.
"""

from __future__ import annotations

import asyncio
from math import inf

from broker.cluster.node import Node
from broker.cluster.records import Record
from broker.core.device_events import DeviceEvents
from broker.core.service import Service

KIND = "events"
NAME = "wanted"
RENEWAL_SECONDS = 600
LIFETIME_SECONDS = 3 * RENEWAL_SECONDS


class SharedDeviceEvents(DeviceEvents, Service):
    def __init__(self, node: Node) -> None:
        core = node.core
        super().__init__(core.publishing, core.tree, core.sinks, core.store_time.now)
        self._node = node
        self._renewed_at = -inf  # store time
        self._renewal: asyncio.Task[int] | None = None
        node.shared.watch(KIND, self._on_record)

    def _on_record(self, record: Record) -> None:
        self._renewed_at = float(record.value or -inf)

    @property
    def _age(self) -> float:
        return self._node.core.store_time.now() - self._renewed_at

    @property
    def are_wanted(self) -> bool:
        return self._node.is_available and (super().are_wanted or self._age < LIFETIME_SECONDS)

    def has_reader(self, topic_name: str) -> bool:
        return self._age < LIFETIME_SECONDS or super().has_reader(topic_name)

    def sweep(self, now: float) -> tuple[()]:
        node = self._node
        is_idle = self._renewal is None or self._renewal.done()
        if node.core.tree.system_count and is_idle and node.is_available and self._age >= RENEWAL_SECONDS:
            self._renewal = node.spawn(node.shared.put(KIND, NAME, b"%f" % node.core.store_time.now()))
        return ()
