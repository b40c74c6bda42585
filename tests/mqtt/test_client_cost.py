"""Client: what one costs in memory while it reads and when it is gone, and what a message costs the loop."""

from __future__ import annotations

import asyncio
import gc
import tracemalloc
from itertools import chain
from typing import Any

import pytest

from broker import Broker, MqttError
from broker.mqtt.client import Client
from broker.mqtt.output import NO_BACKPRESSURE
from broker.packet.codec import encode
from broker.packet.packets import Connect, Packet, Puback, Publish, Subscribe, SubscribeRequest, Will
from broker.session.context import NEVER
from broker.session.optional import EMPTY_SESSION_STATE
from broker.session.will import set_will
from tests.project.build_kind import COMPILED
from tests.support.client_bench import BY_HAND, ERROR, V3, V5, Bench, joined, running
from tests.support.peer import Clock, Peer, memory_broker, run_async
from tests.support.tasks import record_tasks
from tests.support.waiting import until
from tests.support.wire import Wire, turns

# ---- in memory


@run_async
async def test_partial_packet_counts_in_the_budget_until_completion_or_close() -> None:
    whole = encode(Publish("t", b"1" * 1000), V5)
    async with running() as (bench, _):
        bench.wire.incoming.put_nowait(whole[:600])
        await turns()
        assert bench.budget.used == 600
        bench.wire.incoming.put_nowait(whole[600:] + whole[:7])
        await turns()
        assert bench.budget.used == 7
    assert bench.budget.used == 0


@pytest.mark.parametrize("connected", [True, False])
@run_async
async def test_protocol_error_releases_buffered_input(connected: bool) -> None:
    """Not even until the garbage collector comes: the error is kept, and has frames to hold."""
    bench = Bench()
    task = asyncio.create_task(bench.live())
    if connected:
        bench.receive(Connect("c", V5))
    many = {"user_property": [("a", "b")] * 5000}
    bench.wire.incoming.put_nowait(encode(Publish("t", b"x" * 60_000, properties=many), V5) + b"\xff" * 10)

    async def breach(client: Client, packet: Packet) -> None:
        if isinstance(packet, Connect):
            bench.connected()
        else:
            raise MqttError("a breach") from ValueError("with a cause")

    bench.handler = breach
    gc.disable()
    try:
        await turns(10)
        bench.packets.clear()
        assert bench.client.close_reason is not None and bench.client.close_reason.__traceback__ is None
        assert bench.client.close_reason.__cause__ is bench.client.close_reason.__context__ is None
        assert not any(isinstance(each, Publish) and len(each.payload) == 60_000 for each in gc.get_objects())
    finally:
        gc.enable()
        await task


@pytest.mark.parametrize("end", ["drop", "breach", "disconnect", "no CONNECT"])
@run_async
async def test_closed_connection_leaves_no_reference_cycle(end: str) -> None:
    gc.collect()
    gc.disable()
    try:
        async with memory_broker(BY_HAND) as broker:
            before = sum(isinstance(each, Client) for each in gc.get_objects())
            peer = Peer(broker)
            if end == "no CONNECT":
                peer.send_raw(b"\xff\0")
            else:
                await peer.connect("c")
                peer.send_raw({"breach": b"\xff\0", "disconnect": b"\xe0\0"}.get(end, b"\xc0\0"))
                await peer.recv()
            peer.drop()
            await until(lambda: not broker._mqtt_server, interval=0)
            await turns(10)
            assert sum(isinstance(each, Client) for each in gc.get_objects()) == before
    finally:
        gc.enable()


@pytest.mark.parametrize(
    ("connected", "short_of", "refused"),
    [(False, "low", True), (True, "low", False), (True, "spent", True), (False, "nothing", False)],
)
@run_async
async def test_a_large_packet_is_not_collected_while_memory_is_short(
    connected: bool, short_of: str, refused: bool
) -> None:
    bench = Bench()
    taken = {"nothing": 0, "low": bench.budget.maximum * 7 // 8, "spent": bench.budget.maximum}[short_of]
    bench.budget.reserve(taken)
    task = asyncio.create_task(bench.live())
    packet: Packet = Connect("c" * 60_000, V5, user_name="u" * 60_000)
    if connected:
        bench.receive(Connect("c", V5))
        packet = Publish("t", b"x" * 120_000)
    await turns()
    raw = encode(packet, V5)
    bench.wire.incoming.put_nowait(raw[:60_000])
    await turns()
    assert bench.client.close_reason is None, "as much as one read brings is none too many"
    bench.wire.incoming.put_nowait(raw[60_000:90_000])
    await turns()
    reason = bench.client.close_reason.reason if bench.client.close_reason else 0
    assert reason == (0x97 if refused else 0)
    bench.client.abort(ERROR)
    await asyncio.wait_for(task, 1)
    assert bench.budget.used == taken


@run_async
async def test_an_idle_client_with_a_session_takes_few_bytes() -> None:
    """ClientID, Keep Alive, a subscription, a session that stays, and each has had a message."""
    count, clock = 400, Clock()
    async with memory_broker(BY_HAND, clock=clock) as broker:
        peers = []

        async def idle(first: int) -> tracemalloc.Snapshot:
            """What the broker has when *count* more are connected."""
            for number in range(first, first + count):
                peer = Peer(broker, V3)
                peers.append(peer)
                await peer.connect(f"client-{number}", clean_start=False, keep_alive=600)
                await peer.subscribe(f"things/{number}/state", qos=1)
                await broker.publish(f"things/{number}/state", b"x", qos=1)
                peer.send(Puback((await peer.expect(Publish)).packet_id))
                await turns()
            clock.now += 60
            await broker.sweep()
            broker._core.tree._forget_all()  # what is remembered of topics is bounded, and not the client's
            gc.collect()
            return traced()

        tracemalloc.start()
        try:
            before = await idle(0)
            taken = sum(each.size_diff for each in (await idle(count)).compare_to(before, "filename"))
        finally:
            tracemalloc.stop()
        most = 924 if COMPILED else 704
        assert 300 < taken / count < most


def traced() -> tracemalloc.Snapshot:
    """What the broker has made and still has, but for what it knows of Topic Names."""
    packages = ("core", "mqtt", "session", "topic")
    filters = [tracemalloc.Filter(True, f"*/broker/{package}/*") for package in packages]
    return tracemalloc.take_snapshot().filter_traces(filters)


@run_async
async def test_idle_client_releases_buffers() -> None:
    clock = Clock()
    async with memory_broker(BY_HAND, clock=clock) as broker:
        peer = Peer(broker)
        await peer.connect("c", will=Will("w", b""))
        await peer.subscribe("t", qos=1)
        client = broker.clients["c"]
        session = client.session
        assert session is not None
        await broker.publish("t", b"1", qos=1)
        first = await peer.expect(Publish)
        client.output._ensure_backpressure().control_bytes = 7  # left over from a blocked socket

        async def idle() -> tuple[bool, bool, bool]:
            clock.now += 1
            await broker.sweep()
            return (
                session.inflight.is_shared_empty,
                session.backlog is None,
                client.output.backpressure is NO_BACKPRESSURE,
            )

        assert await idle() == (False, True, True), "one is not acknowledged"
        session.ensure_backlog()
        peer.send(Puback(first.packet_id))
        await turns()
        assert await idle() == (True, True, True)
        assert session.will is not None and session.optional is not EMPTY_SESSION_STATE
        set_will(session, None)
        assert await idle() == (True, True, True)
        assert session.optional is EMPTY_SESSION_STATE
        assert (session.will, session.will_due, session.queued_count) == (None, NEVER, 0)
        await broker.publish("t", b"2", qos=1)
        assert (await peer.expect(Publish)).payload == b"2"
        client.output.put_qos_0_after_commit(10**9, b"\x30")
        assert await idle() == (False, True, False), "something waits for a commit"


# ---- in the loop


class Counting:
    """Counts the tasks and futures that a running loop makes."""

    def __init__(self) -> None:
        self.tasks = self.futures = 0

    def __enter__(self) -> Counting:
        self.loop = asyncio.get_running_loop()
        create_future, loop = self.loop.create_future, self.loop

        def future() -> asyncio.Future[Any]:
            self.futures += 1
            return create_future()

        def task(name: str) -> None:
            self.tasks += 1

        loop.create_future = future  # type: ignore[method-assign]
        self.patch = pytest.MonkeyPatch()
        record_tasks(self.patch, task)
        return self

    def __exit__(self, *_: object) -> None:
        del self.loop.create_future
        self.patch.undo()


@pytest.mark.parametrize("qos", [0, 1, 2])
@pytest.mark.usefixtures("no_time_slice")
@run_async
async def test_nothing_in_the_path_of_a_message_makes_a_task_or_a_future(qos: int) -> None:
    async with memory_broker(BY_HAND) as broker:
        subscribers = [
            await joined(broker, f"s{number}", Subscribe(1, [SubscribeRequest("t/+", qos)]))
            for number in range(3)
        ]
        publisher = await joined(broker, "p")
        with Counting() as counted:
            for start in range(0, 10_000, 500):  # twenty reads of 500 messages
                numbers = range(start, start + 500)
                chunk = b"".join(
                    encode(Publish(f"t/{n % 7}", b"x", qos, packet_id=n % 500 + 1 if qos else 0), V5)
                    for n in numbers
                )
                if qos == 2:
                    chunk += b"".join(b"\x62\x02" + (n % 500 + 1).to_bytes(2, "big") for n in numbers)
                publisher.incoming.put_nowait(chunk)
                await turns(10)
                for wire in subscribers if qos else ():  # the subscribers acknowledge, in one read each
                    wire.incoming.put_nowait(acknowledge_all(broker, wire, qos))
                await turns(10)
        assert broker.stats.publish_received == 10_000
        assert broker.stats.publish_sent == 30_000
        reads = 20 + 3 * 20 if qos else 20
        taken = qos < 2 and broker.config.capacity.fast_lane
        assert counted.tasks <= (0 if taken else reads), "one for each read that the fast lane leaves"
        assert counted.futures <= 1000, "a few for each read and each turn of the loop, none for a message"
        assert not broker.stats.dropped


def acknowledge_all(broker: Broker, wire: Wire, qos: int) -> bytes:
    [client] = [client for client in broker.clients.values() if client.connection is wire]
    assert client.session is not None
    wire.sent()
    inflight = client.session.inflight
    runs = (range(run.first_packet_id, run.first_packet_id + run.count) for run in inflight.qos1_runs or ())
    identifiers = [packet_id.to_bytes(2, "big") for packet_id in chain(inflight.entries, *runs)]
    if qos == 1:
        return b"".join(b"\x40\x02" + packet_id for packet_id in identifiers)
    return b"".join(first + packet_id for first in (b"\x50\x02", b"\x70\x02") for packet_id in identifiers)


@run_async
async def test_program_publish_creates_no_task_or_future() -> None:
    async with memory_broker(BY_HAND) as broker:
        wire = await joined(broker, "s", Subscribe(1, [SubscribeRequest("t/+", 0)]))
        with Counting() as counted:
            for number in range(10_000):
                await broker.publish(f"t/{number % 7}", b"x", qos=number % 3)
            await turns()
        assert (counted.tasks, counted.futures) == (0, 0)
        assert wire.sent().count(b"\x30") >= 10_000
