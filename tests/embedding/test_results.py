"""What a handler publishes without `qos` is as safe as the message that it was handed."""

import asyncio
import os
import threading
import time

import pytest

from broker import Broker, Capacity, Config, Limits, MessageLogConfig
from broker.config import Bridge, BridgeTopic
from broker.packet.packets import Puback, Publish
from tests.message_log.files import read_log
from tests.support.durable import Machine, committed, journal_of, slow_disk
from tests.support.peer import Peer, memory_broker, run_async
from tests.support.ports import free_port
from tests.support.waiting import TIMEOUT_SECONDS, until

RARE_SWEEPS = Config(capacity=Capacity(sweep_interval=4))


async def connect_reader(broker, window=20):
    peer = Peer(broker)
    properties = {"session_expiry_interval": 600, "receive_maximum": window}
    await peer.connect("reader", clean_start=False, properties=properties)
    return peer


async def fall_asleep(broker, topic_filter="out/#"):
    peer = await connect_reader(broker)
    await peer.subscribe(topic_filter, qos=1)
    peer.drop()
    await until(lambda: "reader" not in broker.clients)


def add_converter(broker: Broker, kind="async", size=0, retain=False):
    """Republish each number on `out/NUMBER`. Return the list of those that are done."""
    done = []

    async def convert(number: int):
        await broker.publish(f"out/{number % 400}", b"%*d" % (size, number), retain=retain)
        done.append(number)

    def convert_in_thread(number: int):
        broker.publish_blocking(f"out/{number % 400}", b"%*d" % (size, number), retain=retain)
        done.append(number)

    broker.on("in")(convert if kind == "async" else convert_in_thread)
    return done


async def feed(broker, numbers, done, qos=1):
    device = Peer(broker)
    await device.connect("device")
    for number in numbers:
        assert await device.publish("in", b"%d" % number, qos) < 0x80
    await until(lambda: done[-1:] == [numbers[-1]])


@pytest.mark.parametrize("topic_filter", ["out/#", "$share/group/out/#"])
@run_async
async def test_burst_survives_a_broken_link(topic_filter):
    async with memory_broker() as broker:
        peer = await connect_reader(broker)
        await peer.subscribe(topic_filter, qos=1)
        for number in range(300):
            await broker.publish("out/firmware", b"%4096d" % number)
        received = set()
        while len(received) < 300:
            packet = await peer.expect(Publish)
            assert packet.qos == 1
            peer.send(Puback(packet.packet_id))
            received.add(int(packet.payload))
            if len(received) == 180 and not packet.dup:
                peer.drop()
                peer = await connect_reader(broker)


@pytest.mark.parametrize("kind", ["async", "plain"])
@run_async
async def test_retained_results_are_written_with_their_call(kind, tmp_path):
    async with Machine(tmp_path, RARE_SWEEPS) as machine:
        done = add_converter(machine.broker, kind, retain=True)
        await feed(machine.broker, range(800), done)
        await machine.kill()
        retained = await machine.broker.list_retained("out/#")
        assert sorted(int(each.payload) for each in retained) == list(range(400, 800))


@run_async
async def test_results_for_another_handler_survive_a_crash(tmp_path):
    async with Machine(tmp_path, RARE_SWEEPS) as machine:
        done = add_converter(machine.broker)
        go_on = asyncio.Event()

        @machine.broker.on("out/#", name="save")
        async def hang():
            await go_on.wait()

        await feed(machine.broker, range(100), done)
        await machine.kill()
        go_on.set()
        saved = set()

        @machine.broker.on("out/#", name="save")
        async def save(number: int):
            saved.add(number)

        await until(lambda: len(saved) == 100)


@pytest.mark.parametrize(
    ("qos", "is_spawned", "kept"), [(1, False, range(100, 101)), (0, False, range(70)), (1, True, range(70))]
)
@run_async
async def test_results_may_use_the_whole_queue(qos, is_spawned, kept):
    """Others may use half of it, such as those of a task that outlasts the call."""
    async with memory_broker(Config(limits=Limits(maximum_queued_messages=120))) as broker:
        await fall_asleep(broker)
        done = []
        tasks = []

        async def publish(number):
            await asyncio.sleep(0.01 * is_spawned)
            await broker.publish("out/x", number)
            done.append(number)

        @broker.on("in")
        async def convert(number: int):
            if is_spawned:
                tasks.append(asyncio.create_task(publish(number)))
            else:
                await publish(number)

        await feed(broker, range(100), done, qos)
        [session] = [each for each in await broker.list_sessions() if each.client_id == "reader"]
        assert session.queued in kept


@run_async
async def test_results_may_use_the_whole_backlog_of_a_bridge():
    address = f"tcp://127.0.0.1:{free_port()}"
    bridge = Bridge(name="up", address=address, topics=(BridgeTopic(filter="out/#"),), maximum_messages=120)
    async with memory_broker(Config(bridges=(bridge,))) as broker:
        await feed(broker, range(100), add_converter(broker))
        assert not broker.stats.dropped


@run_async
async def test_result_does_not_wait_for_the_disk(tmp_path):
    async with memory_broker(store=tmp_path / "db") as broker:
        await fall_asleep(broker)
        began = asyncio.Event()
        go_on = asyncio.Event()
        done = asyncio.Event()

        @broker.on("in")
        async def convert():
            began.set()
            await go_on.wait()
            await broker.publish("out/x", "on", retain=True)
            done.set()

        await broker.publish("in", qos=1)
        await began.wait()
        async with slow_disk(broker), asyncio.timeout(TIMEOUT_SECONDS):
            go_on.set()
            await done.wait()
        await committed(broker)


@run_async
async def test_full_message_log_drops_no_result(tmp_path, monkeypatch):
    go_on = threading.Event()
    settings = MessageLogConfig(path=str(tmp_path), maximum_records=10)
    async with memory_broker(Config(message_log=settings)) as broker:
        done = asyncio.Event()

        @broker.on("in")
        async def convert():
            for name in ("fsync", "fdatasync"):
                monkeypatch.setattr(os, name, lambda _: go_on.wait(TIMEOUT_SECONDS), raising=False)
            asyncio.get_running_loop().call_later(0.3, go_on.set)
            for number in range(300):
                await broker.publish("out/x", number)
            done.set()

        await broker.publish("in", qos=1)
        await done.wait()
    assert len(read_log(tmp_path, "messages")) == 301


@run_async
async def test_results_that_outrun_the_disk_are_stored_with_their_call(tmp_path, monkeypatch):
    async with memory_broker(store=tmp_path / "db") as broker:
        await fall_asleep(broker)
        journal = journal_of(broker)
        write = journal.store.write
        monkeypatch.setattr(journal.store, "write", lambda batch: (time.sleep(0.2), write(batch)))
        states = []

        @broker.on("in")
        async def convert():
            for _ in range(80):
                await broker.publish("out/picture", bytes(1 << 20))
                states.append((journal.postponed.count, journal.disk.unwritten_bytes))

        await broker.publish("in", qos=1)
        await until(lambda: len(states) == 80)
        assert not any(count for count, _ in states), "a crash after the call would lose these"
        assert max(size for _, size in states) < 40 << 20


@pytest.mark.parametrize("size", [10_000, 1 << 20])
@run_async
async def test_results_overfill_the_queue_of_a_slow_reader_up_to_the_ceiling(size):
    async with memory_broker(Config(limits=Limits(maximum_queued_bytes=100_000))) as broker:
        peer = await connect_reader(broker, window=1)
        await peer.subscribe("out/#", qos=1)
        await feed(broker, range(50), add_converter(broker, size=size))
        kept_count = 50 - broker.stats.dropped["queue_full"]
        assert kept_count == (50 if size == 10_000 else 33)
        for number in range(kept_count):
            packet = await peer.expect(Publish)
            assert (int(packet.payload), packet.qos) == (number, 1)
            peer.send(Puback(packet.packet_id))
