"""Random traffic while the disk comes and goes. Whatever was acknowledged arrives, in order."""

import asyncio
import contextlib
import random
from dataclasses import replace

import pytest

from broker import Message
from broker.config import Store
from broker.packet import packets as mqtt
from broker.store.budget import DiskSpace
from broker.store.repair import verify
from tests.support.broker_scenes import config
from tests.support.durable import Machine, broken_disk, committed, failed, journal_of, recovered
from tests.support.effort import examples
from tests.support.peer import message_bytes, run_async, settle
from tests.support.waiting import until

KEEP = {"session_expiry_interval": 3600}
SIZES = (5, 5, 200, 5000, 70_000)


class Reader:
    def __init__(self, machine, name, qos):
        self.machine, self.name, self.qos = machine, name, qos
        self.peer = None
        self.numbers = []  # in the order of their first arrival
        self.unreleased = set()

    async def connect(self):
        self.peer = self.machine.peer()
        await self.peer.connect(self.name, clean_start=False, properties=KEEP | {"receive_maximum": 7})

    async def leave(self):
        self.peer.drop()
        self.peer = None
        await settle(self.machine.broker, self.name)

    async def read(self):
        """Acknowledge what has arrived."""
        self.peer.send(mqtt.Pingreq())
        while not isinstance(packet := await self.peer.recv(), mqtt.Pingresp):
            if isinstance(packet, mqtt.Pubrel):
                self.unreleased.discard(packet.packet_id)
                self.peer.send(mqtt.Pubcomp(packet.packet_id))
                continue
            number = int(packet.payload.rstrip(b"."))
            if packet.qos == 2 and packet.packet_id not in self.unreleased:
                assert number not in self.numbers
                self.unreleased.add(packet.packet_id)
            if number not in self.numbers:
                self.numbers.append(number)
            self.peer.send((mqtt.Pubrec if packet.qos == 2 else mqtt.Puback)(packet.packet_id))


class Weather:
    def __init__(self, machine):
        self.machine = machine
        self.stack = contextlib.ExitStack()

    async def change(self, kind):
        broker = self.machine.broker
        self.stack.close()
        await recovered(broker)
        await committed(broker)
        if kind == "full":
            journal = journal_of(broker)
            self.stack.callback(setattr, journal, "disk", journal.disk)
            journal.disk = DiskSpace()  # the store goes on measuring into the other one
            journal.disk.room_bytes = -(1 << 40)
        elif kind == "failing":
            self.stack.enter_context(broken_disk(broker, full=False))
            self.machine.wall.now += 5  # a jump of the clock needs a commit
            await broker.sweep()
            await failed(broker)


@pytest.mark.parametrize("seed", range(examples(8)))
@run_async
async def test_nothing_is_lost_while_the_broker_lives(tmp_path, seed):
    dice = random.Random(seed)
    async with Machine(tmp_path, replace(config(), store=Store(on_failure="memory"))) as machine:
        readers = [Reader(machine, f"reader-{number}", 1 + number % 2) for number in range(3)]
        for reader in readers:
            await reader.connect()
            await reader.peer.subscribe("t/#", qos=reader.qos)
        weather = Weather(machine)
        retained = {}
        count = 0
        for _ in range(120):
            reader = dice.choice(readers)
            action = dice.choice(["publish"] * 5 + ["read", "read", "move", "weather", "sweep"])
            if action == "publish":
                topic_name = f"t/{dice.randrange(3)}"
                payload = str(count).encode().ljust(dice.choice(SIZES), b".")
                retain = dice.random() < 0.3
                await machine.broker.publish(topic_name, payload, qos=dice.choice((1, 2)), retain=retain)
                count += 1
                if retain:
                    retained[topic_name] = payload
            elif action == "read" and reader.peer is not None:
                await reader.read()
            elif action == "move":
                await (reader.connect() if reader.peer is None else reader.leave())
            elif action == "weather":
                await weather.change(dice.choice(("fine", "full", "failing")))
            else:
                await machine.broker.sweep()

        await weather.change("fine")
        await machine.broker.sweep()
        await until(lambda: not journal_of(machine.broker).postponed.count)
        await machine.restart_as(kill=seed % 2)
        assert verify(str(machine.path)).problems == []
        for reader in readers:
            await reader.connect()
            async with asyncio.timeout(60):
                while len(reader.numbers) < count:
                    await reader.read()
                    await asyncio.sleep(0.001)
            assert reader.numbers == list(range(count))
            await reader.leave()
            await machine.broker.delete_session(reader.name)
        found: list[Message] = await machine.broker.list_retained("t/#")
        assert {each.topic_name: each.payload for each in found} == retained
        for topic_name in retained:
            await machine.broker.publish(topic_name, b"", qos=1, retain=True)
        await until(lambda: message_bytes(machine.broker) == 0)
