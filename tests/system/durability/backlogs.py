"""Fills and reads the backlog of an offline session."""

from __future__ import annotations

import contextlib
import sqlite3
from collections import Counter

from broker.packet.packets import Puback, Pubcomp, Publish, Pubrec, Pubrel
from broker.store.repair import verify
from tests.support.broker_scenes import KEPT, V5
from tests.support.durable import journal_of
from tests.support.peer import message_bytes, settle
from tests.support.waiting import until


class Reader:
    """A persistent subscriber that remembers its QoS 2 state, as a client library does."""

    def __init__(self, machine, client_id="c", version=V5):
        self.machine = machine
        self.client_id = client_id
        self.version = version
        self.peer = None
        self.packets = []
        self.unreleased = set()

    @property
    def payloads(self):
        return [packet.payload for packet in self.packets]

    async def connect(self, *filters, qos=2, properties=KEPT, **fields):
        self.peer = self.machine.peer(self.version)
        properties = properties if self.version is V5 else {}
        await self.peer.connect(self.client_id, clean_start=False, properties=properties, **fields)
        if filters:
            await self.peer.subscribe(*filters, qos=qos)
        return self

    async def leave(self):
        self.peer.drop()
        self.peer = None
        await settle(self.machine.broker, self.client_id)
        return self

    async def step(self):
        packet = await self.peer.recv()
        if isinstance(packet, Pubrel):
            self.unreleased.discard(packet.packet_id)
            self.peer.send(Pubcomp(packet.packet_id))
            return
        assert isinstance(packet, Publish), packet
        if packet.qos < 2 or packet.packet_id not in self.unreleased:
            self.packets.append(packet)
        if packet.qos == 2:
            self.unreleased.add(packet.packet_id)
        if packet.qos:
            self.peer.send((Puback if packet.qos == 1 else Pubrec)(packet.packet_id))

    async def read(self, count):
        """Read until *count* messages have arrived in total, and check that no more are queued."""
        while len(self.packets) < count or self.unreleased:
            await self.step()
        session = self.machine.broker._core.sessions.get(self.client_id)
        await until(lambda: not session.backlog_bytes, "the backlog is not empty")
        return self.payloads


async def away(machine, client_id="c", topic_filter="t/#", **options):
    reader = await Reader(machine, client_id, options.pop("version", V5)).connect(topic_filter, **options)
    return await reader.leave()


def count_rows(machine):
    with contextlib.closing(sqlite3.connect(machine.path)) as db:
        tables = ("backlog", "backlog_total", "message", "run", "delivery", "part")
        return +Counter({name: db.execute(f"SELECT count(*) FROM {name}").fetchone()[0] for name in tables})


async def assert_nothing_is_left(machine):
    with contextlib.suppress(AssertionError):
        await until(lambda: not count_rows(machine) and not message_bytes(machine.broker))
    assert (count_rows(machine), message_bytes(machine.broker)) == ({}, 0)
    assert not journal_of(machine.broker).referenced
    assert verify(str(machine.path)).problems == []
