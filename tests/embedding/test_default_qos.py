"""`publish` without `qos` reaches a sleeping device, waits for nothing, and stays within the limits."""

import asyncio
import os
import threading
from contextlib import AsyncExitStack

import pytest

from broker import Broker, Capacity, Config, Limits, MessageLogConfig, Queues, RemoteBroker
from broker.config import Bridge, BridgeTopic
from broker.packet.packets import Puback, Publish
from broker.store.base import Table
from broker.store.budget import DiskSpace
from tests.support.durable import Machine, broken_disk, committed, failed, journal_of, recovered, slow_disk
from tests.support.made import hook
from tests.support.peer import Clock, Peer, memory_broker, run_async
from tests.support.ports import free_port
from tests.support.waiting import TIMEOUT_SECONDS, until

SESSION = {"clean_start": False, "properties": {"session_expiry_interval": 600}}


async def fall_asleep(broker):
    peer = Peer(broker)
    await peer.connect("d", **SESSION)
    await peer.subscribe("cmd/d", qos=1)
    peer.drop()
    await until(lambda: "d" not in broker.clients)


async def wake_up(broker):
    peer = Peer(broker)
    await peer.connect("d", **SESSION)
    return (await peer.expect(Publish)).payload


@pytest.mark.parametrize("call", ["publish", "publish_blocking", "send", "remote"])
@run_async
async def test_command_waits_for_a_sleeping_device(call):
    async with Broker(listen=["memory:", "tcp://127.0.0.1:0"]) as broker:
        await fall_asleep(broker)
        if call == "publish":
            await broker.publish("cmd/d", "reboot")
        elif call == "publish_blocking":
            await asyncio.to_thread(broker.publish_blocking, "cmd/d", "reboot")
        elif call == "send":
            assert await broker.send("d", "cmd/d", "reboot")
        else:
            async with RemoteBroker(broker.addresses[1]) as remote:
                await remote.publish("cmd/d", "reboot")
        assert await wake_up(broker) == b"reboot"


@run_async
async def test_command_is_stored_although_nothing_waits_for_that(tmp_path):
    async with Machine(tmp_path) as machine:
        await fall_asleep(machine.broker)
        await machine.broker.publish("cmd/d", "reboot")
        await machine.kill()
        assert await wake_up(machine.broker) == b"reboot"


@pytest.mark.parametrize("disk", ["slow", "full"])
@run_async
async def test_disk_neither_delays_nor_refuses_the_call(disk, tmp_path):
    broker = memory_broker(store=tmp_path / "db")
    handled = []

    @broker.on("cmd/d")
    async def record(text: str):
        handled.append(text)

    async with broker:
        await fall_asleep(broker)
        async with AsyncExitStack() as stack:
            if disk == "slow":
                await stack.enter_async_context(slow_disk(broker))
            else:
                stack.enter_context(broken_disk(broker))
                await broker.publish("other", "x", retain=True)
                await failed(broker)
            async with asyncio.timeout(TIMEOUT_SECONDS):
                await broker.publish("cmd/d", "reboot", retain=True)
            await until(lambda: handled or disk == "full")
        await recovered(broker)
        assert await wake_up(broker) == b"reboot"
        assert (await broker.get_retained("cmd/d")).payload == b"reboot"


@run_async
async def test_message_log_that_cannot_sync_drops_at_its_limit(tmp_path, monkeypatch):
    go_on = threading.Event()
    settings = MessageLogConfig(path=str(tmp_path), maximum_records=10)
    async with memory_broker(Config(message_log=settings)) as broker:
        for name in ("fsync", "fdatasync"):
            monkeypatch.setattr(os, name, lambda _: go_on.wait(2 * TIMEOUT_SECONDS), raising=False)
        try:
            async with asyncio.timeout(TIMEOUT_SECONDS):
                for number in range(1000):
                    await broker.publish("t", number)
        finally:
            go_on.set()


@pytest.mark.parametrize(
    "hooks", [[], [hook(on_publish_deliver=lambda _, message: message.with_(topic="u"))]]
)
@run_async
async def test_subscriber_that_hangs_drops_at_its_limit(hooks):
    dropped = []
    counter = hook(on_dropped=lambda client_id, message, reason: dropped.append(reason))
    config = Config(limits=Limits(maximum_queued_bytes=100_000))
    async with memory_broker(config, hooks=[*hooks, counter]) as broker:
        peer = Peer(broker)
        await peer.connect("hung", properties={"receive_maximum": 10})
        await peer.subscribe("t", qos=1)
        async with asyncio.timeout(TIMEOUT_SECONDS):
            for _ in range(1000):
                await broker.publish("t", bytes(1000))
        assert dropped.count("queue_full") >= 900


@run_async
async def test_full_queue_of_a_handler_does_not_stop_live_subscribers():
    broker = memory_broker(Config(queues=Queues(maximum_messages=5)))
    go_on = asyncio.Event()

    @broker.on("t")
    async def wait():
        await go_on.wait()

    async with broker:
        messages = broker.subscribe("t")
        try:
            for number in range(20):
                await broker.publish("t", number)
        finally:
            go_on.set()
        assert messages.waiting_count == 20


@pytest.mark.parametrize("memory_mib", [64, 1024])
@run_async
async def test_loop_that_outruns_the_disk_stays_within_the_memory_limit(memory_mib, tmp_path):
    config = Config(capacity=Capacity(maximum_bytes=memory_mib << 20))
    dropped = []
    counter = hook(on_dropped=lambda client_id, message, reason: dropped.append(reason))
    count = 1500 if memory_mib == 64 else 400
    async with memory_broker(config, hooks=[counter], store=tmp_path / "db", clock=Clock()) as broker:
        await fall_asleep(broker)
        async with slow_disk(broker):
            for _ in range(count):
                await broker.publish("cmd/d", bytes(100_000))
        assert bool(dropped) == (memory_mib == 64)
    async with memory_broker(config, store=tmp_path / "db") as broker:
        [session] = await broker.list_sessions()
        assert session.queued == count - len(dropped)


def shrink_disk(broker, *, used_bytes, free_bytes):
    disk = broker._core.shortage.disk = DiskSpace()
    disk.used_bytes = used_bytes
    disk.free_bytes = free_bytes


@pytest.mark.parametrize("is_asleep", [True, False])
@pytest.mark.parametrize("policy", ["slow_publishers", "refuse", "drop_oldest", "disconnect"])
@pytest.mark.parametrize("limit", [{"maximum_queued_bytes": 200_000}, {"maximum_queued_messages": 150}])
@run_async
async def test_loop_leaves_room_for_acknowledged_messages(limit, policy, is_asleep):
    dropped = []
    counter = hook(on_dropped=lambda client_id, message, reason: dropped.append(message.payload[:3]))
    async with memory_broker(Config(limits=Limits(queue_full=policy, **limit)), hooks=[counter]) as broker:
        await fall_asleep(broker)
        if not is_asleep:
            await Peer(broker).connect("d", **SESSION)
        async with asyncio.timeout(TIMEOUT_SECONDS):
            for _ in range(2):
                for _ in range(20):
                    await broker.publish("cmd/d", b"cmd" + bytes(1000), qos=1)
                for _ in range(500):
                    await broker.publish("cmd/d", bytes(1003))
        assert b"cmd" not in dropped
        assert ("d" in broker.clients) != is_asleep


@pytest.mark.parametrize(("used_bytes", "free_bytes"), [(0, 250_000), (80 << 20, 20 << 20)])
@run_async
async def test_loop_leaves_disk_space_for_acknowledged_messages(used_bytes, free_bytes, tmp_path):
    async with memory_broker(store=tmp_path / "db") as broker:
        await fall_asleep(broker)
        shrink_disk(broker, used_bytes=used_bytes, free_bytes=free_bytes)
        for _ in range(1000):
            await broker.publish("cmd/d", bytes(1000))
        for _ in range(100):
            await broker.publish("cmd/d", bytes(1000), qos=1)
        [session] = await broker.list_sessions()
        assert 100 < session.queued < 500
        assert not journal_of(broker).postponed.count


async def connect_with_small_window(broker, expiry_interval=600):
    peer = Peer(broker)
    properties = {"session_expiry_interval": expiry_interval, "receive_maximum": 1}
    await peer.connect("d", clean_start=False, properties=properties)
    await peer.subscribe("cmd/d", qos=1)
    return peer


@pytest.mark.parametrize("limit", [{"maximum_queued_bytes": 200_000}, {"maximum_queued_messages": 150}])
@run_async
async def test_loop_leaves_room_for_a_device_that_hangs_and_then_leaves(limit):
    dropped = []
    counter = hook(on_dropped=lambda client_id, message, reason: dropped.append(message.payload[:3]))
    async with memory_broker(Config(limits=Limits(**limit)), hooks=[counter]) as broker:
        peer = await connect_with_small_window(broker)
        for _ in range(500):
            await broker.publish("cmd/d", bytes(1003))
        peer.drop()
        await until(lambda: "d" not in broker.clients)
        for _ in range(40):
            await broker.publish("cmd/d", b"cmd" + bytes(1000), qos=1)
        assert dropped and b"cmd" not in dropped


@run_async
async def test_loop_for_a_slow_subscriber_stops_when_the_disk_is_short(tmp_path):
    async with memory_broker(store=tmp_path / "db") as broker:
        await connect_with_small_window(broker)
        shrink_disk(broker, used_bytes=80 << 20, free_bytes=20 << 20)
        for _ in range(1000):
            await broker.publish("cmd/d", bytes(10_000))
        [session] = await broker.list_sessions()
        assert 300 < session.queued < 500  # about `limits.maximum_outbound_bytes`, as at QoS 0


@pytest.mark.parametrize("is_stored", [False, True])
@run_async
async def test_burst_is_not_held_to_the_pace_of_acknowledgements(is_stored, tmp_path):
    """This subscriber reads at once, but acknowledges one message for every four that are published."""
    dropped = []
    counter = hook(on_dropped=lambda client_id, message, reason: dropped.append(reason))
    async with memory_broker(hooks=[counter], store=tmp_path / "db" if is_stored else None) as broker:
        peer = await connect_with_small_window(broker, expiry_interval=0)
        received = []

        async def read_until_acknowledgement(count):
            while len(received) < count:
                received.append(packet := await peer.expect(Publish))
                if packet.qos:
                    peer.send(Puback(packet.packet_id))
                    return

        for number in range(1000):
            await broker.publish("cmd/d", b"%50000d" % number)
            if number % 4 == 3:
                await read_until_acknowledgement(number + 1)
        assert len(received) > 900 and not dropped
        while len(received) < 1000:
            await read_until_acknowledgement(1000)
        assert [int(packet.payload) for packet in received] == list(range(1000))
        assert {packet.qos for packet in received[:5]} == {1}


@pytest.mark.parametrize("policy", ["slow_publishers", "refuse"])
@pytest.mark.parametrize("has_earlier", [False, True])
@run_async
async def test_command_passes_a_long_backlog_but_no_earlier_command(policy, has_earlier):
    config = Config(limits=Limits(maximum_queued_bytes=200_000, queue_full=policy))
    async with memory_broker(config) as broker:
        peer = await connect_with_small_window(broker)
        await broker.publish("cmd/d", "first", qos=1)
        first = await peer.expect(Publish)
        if has_earlier:
            await broker.publish("cmd/d", "on")
        for _ in range(15):
            await broker.publish("cmd/d", bytes(10_000), qos=1)
        if has_earlier:
            await broker.publish("cmd/d", "too early")
            peer.send(Puback(first.packet_id))
            assert (await peer.expect(Publish)).payload == b"on"
        await broker.publish("cmd/d", "off")
        packet = await peer.expect(Publish)
        assert (packet.payload, packet.qos) == (b"off", 0)


@pytest.mark.parametrize("limit", [{"maximum_bytes": 200_000}, {"maximum_messages": 200}, {}])
@run_async
async def test_loop_leaves_room_in_a_bridge_that_is_offline(limit, tmp_path):
    dropped = []
    counter = hook(on_dropped=lambda client_id, message, reason: dropped.append(reason))
    address = f"tcp://127.0.0.1:{free_port()}"
    bridge = Bridge(name="up", address=address, topics=(BridgeTopic(filter="t"),), **limit)
    async with memory_broker(Config(bridges=(bridge,)), hooks=[counter], store=tmp_path / "db") as broker:
        if not limit:
            shrink_disk(broker, used_bytes=80 << 20, free_bytes=20 << 20)
        for _ in range(500):
            await broker.publish("t", bytes(1000))
        for _ in range(50):
            await broker.publish("t", bytes(1000), qos=1)
        assert 350 < dropped.count("bridge_full") < 450


@run_async
async def test_retained_value_is_written_at_once(tmp_path):
    async with Machine(tmp_path, Config(capacity=Capacity(sweep_interval=4))) as machine:
        for value in ("on", "off"):
            await machine.broker.publish("valve", value, retain=True)
            await committed(machine.broker)
        await machine.kill()
        assert (await machine.broker.get_retained("valve")).payload == b"off"


@run_async
async def test_burst_of_retained_values_is_written_at_the_next_sweep(tmp_path, monkeypatch):
    async with Machine(tmp_path, Config(capacity=Capacity(sweep_interval=4))) as machine:
        broker = machine.broker
        store = journal_of(broker).store
        write = store.write
        written = []

        def count_rows(batch):
            written.extend(batch.rows.get(Table.MESSAGE, ()))
            write(batch)

        monkeypatch.setattr(store, "write", count_rows)
        for value in range(20):
            for number in range(200):
                await broker.publish(f"t/{number}", value, retain=True)
            await committed(broker)
        assert 200 <= len(written) < 2000
        await broker.sweep()
        await until(lambda: not journal_of(broker).postponed.count)
        await committed(broker)
        await machine.kill()
        assert {(await machine.broker.get_retained(f"t/{each}")).payload for each in range(200)} == {b"19"}
