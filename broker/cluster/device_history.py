"""Keeps a node's history of devices in NATS, so that it outlasts the node.

Each node saves its whole history as a few records, at a stop and at intervals that grow with its size. Once
the sessions of a former node have been adopted, one node adds those records to its own history. It saves that
before it deletes them, so an interruption can count a connection twice, but cannot lose a device.

The records are named after the process, so a node that joins again after an outage still owns them. If it was
away for so long that another has taken them, it forgets its own copy.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator
from contextlib import suppress
from math import inf

from broker.cluster.errors import ClusterError, Fenced
from broker.cluster.node import Node
from broker.core.device_rows import DAMAGE, DeviceRows, pack_rows
from broker.core.service import Service
from broker.errors import MqttError
from broker.runtime.timing import sleep

log = logging.getLogger("broker.cluster")

KIND = "devices"  # a record's name is `Node.process_id`, a space and a number
LOST_REASON = "its node was lost"
SAVE_SECONDS = 5.0  # the shortest interval
ROWS_PER_SECOND = 200  # on average
ROWS_PER_STEP = 250
MAX_PART_BYTES = 64 << 10  # before compression
ADOPTION_POLL_SECONDS = 0.1
STOP_TIMEOUT_SECONDS = 3.0


class DeviceHistoryRecords(Service):
    """Must precede the front ends, so that it stops after their clients have left."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._saved: list[bytes] = []  # the parts in NATS
        self._saved_at = -inf
        self._inherited: list[str] = []  # the names of the records to delete after the next save
        self._saving = asyncio.Lock()
        self._task: asyncio.Task[None] | None = None
        self._node_ended = asyncio.Event()
        node.members.on_dead.append(lambda node_id: self._node_ended.set())
        node.on_rejoin.append(self.start)
        node.on_save_devices.append(self._save)

    async def start(self) -> None:
        # The adoption of its session counts the connection that a crash has ended.
        self._rows = DeviceRows(self._node.core, LOST_REASON, crash_count=0)
        await self._forget_inherited()
        self._saved = [b""] * len(self._saved)  # NATS may have lost them
        self._saving = asyncio.Lock()  # the event loop may be a new one
        self._node_ended = asyncio.Event()
        self._node_ended.set()
        self._task = self._node.spawn(self._run())

    async def _forget_inherited(self) -> None:
        node = self._node
        if not self._saved:
            return
        first = await node.records.get(KIND, f"{node.process_id} 1")
        if first.sequence and not first.value:  # it was deleted, and not lost
            devices = node.core.access.devices
            for client_id in list(devices.history.client_ids()):
                departure = devices.history.last_departure(client_id)
                if departure and departure.left_at <= self._saved_at:
                    devices.forget(client_id)

    async def stop(self) -> None:
        task = self._task
        self._task = None
        if task is None:
            return
        while task.cancel():  # nats-py can swallow a cancellation
            await asyncio.wait([task], timeout=0.1)
        with suppress(MqttError, TimeoutError):  # the sessions report that NATS is away
            self._node.check_available()
            async with asyncio.timeout(STOP_TIMEOUT_SECONDS):
                await self._save()

    async def _run(self) -> None:
        seconds = SAVE_SECONDS
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    await self._node_ended.wait()
                    while self._node.members.dead():
                        await sleep(ADOPTION_POLL_SECONDS)
            try:
                await self._inherit()
                seconds = max(SAVE_SECONDS, await self._save() / ROWS_PER_SECOND)
            except Fenced:
                raise
            except (ClusterError, MqttError) as error:
                log.debug("cannot save the history of devices: %s", error)  # the node reports the cause

    async def _inherit(self) -> None:
        """Add the histories of former nodes, if it is this node's job."""
        node = self._node
        if not self._node_ended.is_set() or node.members.dead():
            return
        self._node_ended.clear()
        if not node.members.is_first():
            return
        records = [record async for record in node.records.scan(KIND, skips_newer=True)]
        await node.shared.catch_up()  # an unknown owner may have just joined
        former = [each for each in records if not node.members.has_process(each.name.partition(" ")[0])]
        for record in former:
            if record.name in self._inherited:
                continue
            self._inherited.append(record.name)
            try:
                self._rows.restore(record.value)
            except DAMAGE as error:
                log.warning(
                    "ignoring the damaged history of devices in the record %s: %s", record.name, error
                )
            await sleep(0)

    async def _save(self) -> int:
        """Write the parts that have changed, and return the number of rows."""
        async with self._saving:
            return await self._write_parts()

    async def _write_parts(self) -> int:
        node = self._node
        if node.quota.is_full:  # messages need the room more
            return 0
        started_at = node.core.clock()
        inherited = list(self._inherited)
        rows = []
        for row in self._rows.encode():
            rows.append(row)
            if len(rows) % ROWS_PER_STEP == 0:
                await sleep(0)
        count = 0
        for count, part in enumerate(_split(rows, min(MAX_PART_BYTES, node.maximum_packet_size)), 1):
            packed = pack_rows(part)
            if self._saved[count - 1 : count] != [packed]:
                await node.records.put(KIND, f"{node.process_id} {count}", packed)
                self._saved[count - 1 : count] = [packed]
            await sleep(0)
        while len(self._saved) > count:
            await node.records.delete(KIND, f"{node.process_id} {len(self._saved)}")
            self._saved.pop()
        self._saved_at = started_at
        for name in inherited:
            await node.records.delete(KIND, name)
            self._inherited.remove(name)
        return len(rows)


def _split(rows: list[str], maximum_bytes: int) -> Iterator[list[str]]:
    part: list[str] = []
    size = 0
    for row in rows:
        if part and size + len(row) > maximum_bytes:
            yield part
            part = []
            size = 0
        part.append(row)
        size += len(row) + 1
    if part:
        yield part
