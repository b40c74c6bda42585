"""Is there room? The answer for each kind of message and reader, in each kind of shortage.

A cell publishes until its publisher has to wait, stops the broker, and starts it with room. Its words say:

    keep     every message was acknowledged, and arrived or outlasted the stop
    wait     the publisher had to wait
    refuse   the publisher was refused
    drop     the reader missed acknowledged messages while the broker ran, and they were counted
    spill    messages waited in memory, and the stop lost them, counted them and failed
"""

import asyncio
from contextlib import ExitStack, suppress
from dataclasses import replace

import pytest

from broker import BrokerError
from broker.config import Store
from broker.packet import packets as mqtt
from tests.support.broker_scenes import config
from tests.support.durable import Machine, broken_disk, committed, failed
from tests.support.fake_volume import MIB, FakeVolume
from tests.support.peer import run_async, settle

COUNT = 300
SIZE = 16_000
KEEP = {"session_expiry_interval": 3600}
SHORTAGES = {
    "bytes": {"maximum_queued_bytes": MIB},
    "count": {"maximum_queued_messages": 60},
    "nearly full": {},
    "full": {},
    "memory": {"maximum_bytes": 4 * MIB},
}
FREE_BYTES = {"nearly full": 8 * MIB, "full": 0}

# fmt: off
DEFAULTS = {         #  bytes       count       nearly full   full        memory
    "prompt":          ("keep",     "keep",     "keep",       "keep",     "keep"),
    "lagging":         ("wait",     "wait",     "wait",       "wait",     "keep"),
    "lagging clean":   ("wait",     "wait",     "keep",       "keep",     "wait"),
    "offline":         ("drop",     "drop",     "spill",      "refuse",   "keep"),
    "offline QoS 2":   ("drop",     "drop",     "spill",      "refuse",   "keep"),
    "retained":        ("keep",     "keep",     "refuse",     "refuse",   "refuse"),
    "retained QoS 2":  ("keep",     "keep",     "refuse",     "refuse",   "refuse"),
    "retained QoS 0":  ("keep",     "keep",     "spill",      "spill",    "drop"),
    "unawaited":       ("drop",     "drop",     "drop",       "drop",     "keep"),
    "result":          ("drop",     "drop",     "spill",      "refuse",   "keep"),
}
OTHER_POLICIES = [  # limits.queue_full, store.on_failure, the row, and its cells
    ("refuse",          "refuse", "lagging",  ("refuse", "refuse", "refuse", "refuse", "keep")),
    ("refuse",          "refuse", "offline",  ("refuse", "refuse", "refuse", "refuse", "keep")),
    ("refuse",          "memory", "offline",  ("refuse", "refuse", "spill",  "spill",  "keep")),
    ("slow_publishers", "memory", "offline",  ("drop",   "drop",   "spill",  "spill",  "keep")),
    ("slow_publishers", "memory", "retained", ("keep",   "keep",   "keep",   "spill",  "refuse")),
    ("drop_newest",     "refuse", "lagging",  ("drop",   "drop",   "keep",   "spill",  "keep")),
]
# fmt: on
ROWS = [("slow_publishers", "refuse", *each) for each in DEFAULTS.items()] + OTHER_POLICIES
CELLS = [
    pytest.param(*policy, row, shortage, words, id=f"{row}, {shortage}, {'/'.join(policy)}")
    for *policy, row, cells in ROWS
    for shortage, words in zip(SHORTAGES, cells, strict=True)
]


class Cell:
    def __init__(self, machine, row):
        self.machine = machine
        self.row = row
        self.qos = 2 if "QoS 2" in row else 0 if "QoS 0" in row else 1
        self.is_retained = row.startswith("retained")
        self.accepted = set()
        self.arrived = set()
        self.words = set()

    async def connect_reader(self):
        self.reader = self.machine.peer()
        properties = {"receive_maximum": 10} | ({} if "clean" in self.row else KEEP)
        await self.reader.connect("reader", clean_start=False, properties=properties)

    async def prepare(self):
        broker = self.machine.broker
        if not self.is_retained:
            await self.connect_reader()
            await self.reader.subscribe("t/#", qos=self.qos)
            if not self.row.startswith(("prompt", "lagging")):
                self.reader.drop()
                await settle(broker, "reader")
        self.publisher = self.machine.peer()
        await self.publisher.connect("publisher")
        self.results = asyncio.Queue()
        if self.row == "result":

            @broker.on("in")
            async def convert(number: int):
                await broker.publish(f"t/{number}", bytes(SIZE))
                self.results.put_nowait(number)

            await self.publish(-1)

    async def read(self):
        """Acknowledge the next message."""
        while isinstance(packet := await self.reader.recv(), mqtt.Pubrel):
            self.reader.send(mqtt.Pubcomp(packet.packet_id))
        self.reader.send((mqtt.Pubrec if packet.qos == 2 else mqtt.Puback)(packet.packet_id))
        self.arrived.add(packet.topic_name)

    async def publish(self, number):
        topic_name = f"t/{number}"
        if self.row == "unawaited":
            code = await self.machine.broker.publish(topic_name, bytes(SIZE))
        elif self.row == "result":
            code = await self.publisher.publish("in", b"%d" % number, 1)
            if code < 0x80:
                await self.results.get()
        else:
            code = await self.publisher.publish(topic_name, bytes(SIZE), self.qos, retain=self.is_retained)
        if not self.qos or self.row == "unawaited":
            await self.publisher.expect_nothing()
            await committed(self.machine.broker)
        if code >= 0x80:
            self.words.add("refuse")
        else:
            self.accepted.add(topic_name)

    async def publish_all(self):
        flow = self.machine.broker._core.flow
        for number in range(COUNT):
            publishing = asyncio.create_task(self.publish(number))
            while not (publishing.done() or flow.waiting()):
                await asyncio.wait([publishing], timeout=0.01)
            if not publishing.done():
                publishing.cancel()
                self.words.add("wait")
                return
            publishing.result()
            if self.row == "prompt":
                await self.read()

    async def collect(self, missing_count):
        """Read until only the messages that the broker has counted as lost are left."""
        if self.is_retained:
            self.arrived = {each.topic_name for each in await self.machine.broker.list_retained("t/#")}
        while not self.is_retained and len(self.accepted - self.arrived) > missing_count:
            await self.read()
        assert len(self.accepted - self.arrived) == missing_count


def count_losses(broker):
    return sum(count for reason, count in broker.stats.dropped.items() if reason != "refused")


@pytest.mark.parametrize(("queue_full", "on_failure", "row", "shortage", "expected"), CELLS)
@run_async
async def test_room(tmp_path, monkeypatch, queue_full, on_failure, row, shortage, expected):
    volume = FakeVolume(monkeypatch)
    settings = config(queue_full=queue_full, **SHORTAGES[shortage])
    async with Machine(tmp_path, replace(settings, store=Store(on_failure=on_failure))) as machine:
        broker = machine.broker
        cell = Cell(machine, row)
        await cell.prepare()
        await volume.resize(machine, FREE_BYTES.get(shortage))
        await cell.publish_all()
        if dropped := count_losses(broker):
            cell.words.add("drop")
        if "clean" in row:
            await cell.collect(dropped)
        await broker.stop()
        lost = count_losses(broker)
        with suppress(BrokerError):
            broker._check_nothing_lost()
            assert lost == dropped or "clean" in row, "the stop has lost messages, but has not failed"
        if "clean" not in row:
            if lost > dropped:
                cell.words.add("spill")
            volume.free_bytes = None
            await machine.stop()
            if not cell.is_retained:
                await cell.connect_reader()
            await cell.collect(lost)
        assert (" ".join(sorted(cell.words)) or "keep") == expected


@pytest.mark.parametrize("trouble", ["full", "failing"])
@run_async
async def test_stop_just_after_the_trouble_loses_nothing(tmp_path, monkeypatch, trouble):
    volume = FakeVolume(monkeypatch)
    async with Machine(tmp_path, replace(config(), store=Store(on_failure="memory"))) as machine:
        cell = Cell(machine, "offline")
        await cell.prepare()
        with ExitStack() as stack:
            if trouble == "full":
                await volume.resize(machine, 0)
            else:
                stack.enter_context(broken_disk(machine.broker, full=False))
                await machine.broker.publish("other", "x", retain=True)
                await failed(machine.broker)
            await cell.publish_all()
        volume.free_bytes = None
        await machine.stop()
        await cell.connect_reader()
        await cell.collect(0)


@run_async
async def test_burst_for_an_offline_session_does_not_overrun_the_headroom(tmp_path, monkeypatch, caplog):
    volume = FakeVolume(monkeypatch)
    async with Machine(tmp_path, config()) as machine:
        sleeper = machine.peer()
        await sleeper.connect("sleeper", properties=KEEP)
        await sleeper.subscribe("t", qos=1)
        sleeper.drop()
        await settle(machine.broker, "sleeper")
        await volume.resize(machine, 0)
        await (publisher := machine.peer()).connect()
        publisher.send(*(mqtt.Publish("t", bytes(10_000), 1, packet_id=number) for number in range(1, 101)))
        codes = {(await publisher.expect(mqtt.Puback)).reason_code for _ in range(100)}
        assert codes == {0, 0x97}
        assert "could not be written" not in caplog.text


async def exchange(machine, publisher, packets):
    """Return the answers to *packets*. Time passes meanwhile, so a lagging reader stalls."""

    async def receive():
        return [await publisher.recv() for _ in packets]

    publisher.send(*packets)
    receiving = asyncio.create_task(receive())
    while not receiving.done():
        await asyncio.wait([receiving], timeout=0.01)
        if machine.broker._core.flow.waiting():
            await machine.advance(10)
    return receiving.result()


@pytest.mark.parametrize(("size", "count", "burst"), [(SIZE, 20, 1), (SIZE, 20, 20), (20, 400, 50)])
@pytest.mark.parametrize("qos", [1, 2])
@run_async
async def test_crash_loses_no_retained_message_that_took_the_headroom(
    tmp_path, monkeypatch, qos, size, count, burst
):
    volume = FakeVolume(monkeypatch)
    async with Machine(tmp_path, config()) as machine:
        cell = Cell(machine, "lagging")
        await cell.prepare()
        await volume.resize(machine, 0)
        for first in range(1, count + 1, burst):
            numbers = range(first, first + burst)
            packets = [mqtt.Publish(f"t/{n}", bytes(size), qos, retain=True, packet_id=n) for n in numbers]
            answers = await exchange(machine, cell.publisher, packets)
            accepted = [each.packet_id for each in answers if each.reason_code < 0x80]
            cell.accepted |= {f"t/{number}" for number in accepted}
            if qos == 2 and accepted:
                await exchange(machine, cell.publisher, list(map(mqtt.Pubrel, accepted)))
        assert cell.accepted
        volume.free_bytes = None
        await machine.kill()
        await cell.connect_reader()
        await cell.collect(0)


@pytest.mark.parametrize("qos", [1, 2])
@run_async
async def test_prompt_reader_leaves_the_headroom_to_retained_messages(tmp_path, monkeypatch, qos):
    volume = FakeVolume(monkeypatch)
    async with Machine(tmp_path, config()) as machine:
        cell = Cell(machine, "prompt")
        await cell.prepare()
        await volume.resize(machine, 0)
        for number in range(10):
            assert await cell.publisher.publish(f"t/{number}", bytes(SIZE), qos, retain=True) == 0
            await cell.read()
