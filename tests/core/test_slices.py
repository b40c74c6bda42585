"""Whatever happens to a whole fleet at once is spread over many turns of the event loop, and done once."""

import asyncio
from collections import Counter

import pytest

from broker import Config
from broker.core import fan_out, slices
from broker.core.router import MAX_OFFLINE_AT_ONCE
from broker.core.service import Service
from broker.packet.packets import Connect, Disconnect, Pubcomp, Publish, Pubrec, Pubrel, Will
from tests.support.durable import Machine, broken_disk, committed, journal_of, recovered, slow_disk
from tests.support.held_store import HeldStore
from tests.support.made import boom, hook
from tests.support.peer import Clock, Peer, memory_broker, run_async
from tests.support.waiting import until
from tests.support.wire import Most, counted_slices, turns

FLEET = 200
LARGE_FLEET = MAX_OFFLINE_AT_ONCE + 100
STEPS = 10  # in one slice
KEPT = {"clean_start": False, "properties": {"session_expiry_interval": 100}}
EXPIRING = {"message_expiry_interval": 10}


@pytest.fixture(autouse=True)
def short_slices():
    with counted_slices(STEPS):
        yield


async def connect(broker, client_id, topic_filter="", will_delay=None, **fields):
    peer = Peer(broker)
    if will_delay is not None:
        fields["will"] = Will(f"will/{client_id}", b"gone", 1, properties={"will_delay_interval": will_delay})
    peer.connack = await peer.connect(client_id, **KEPT | fields)
    if topic_filter:
        await peer.subscribe(topic_filter, qos=2)
    return peer


async def connect_fleet(broker, count=FLEET, **options):
    return await asyncio.gather(*(connect(broker, f"d{number}", **options) for number in range(count)))


def drop(fleet):
    for peer in fleet:
        peer.drop()


async def leave_fleet(broker, count=FLEET, **options):
    drop(await connect_fleet(broker, count, **options))
    await until(lambda: not broker.clients)


def record_wills(wills):
    return hook(on_publish=lambda client, message: wills.update([message.topic_name]))


# ---- the work of one turn. Each function prepares a fleet, and returns what strikes it.


async def lost_connections(machine):
    fleet = await connect_fleet(machine.broker, will_delay=0)
    return lambda: asyncio.sleep(0, drop(fleet))


async def keep_alive_timeouts(machine):
    await connect_fleet(machine.broker, will_delay=0, keep_alive=10)
    await machine.advance(2)
    return lambda: machine.advance(20)


async def delayed_wills(machine):
    await leave_fleet(machine.broker, will_delay=10)
    return lambda: machine.advance(20)


async def expired_sessions(machine):
    await leave_fleet(machine.broker)
    return lambda: machine.advance(200)


async def expired_queued_messages(machine):
    await leave_fleet(machine.broker, topic_filter="all")
    await machine.broker.publish("all", b"x", qos=1, properties=EXPIRING)
    return lambda: machine.advance(20)


async def expired_retained_messages(machine):
    for number in range(FLEET):
        await machine.broker.publish(f"kept/{number}", b"x", retain=True, properties=EXPIRING)
    return lambda: machine.advance(20)


async def crash(machine):
    await connect_fleet(machine.broker, will_delay=0)
    return machine.kill


async def stop(machine):
    await connect_fleet(machine.broker, will_delay=0)
    return machine.broker.stop


def count_wills(broker, wills):
    return wills.total()


@pytest.mark.parametrize(
    ("prepare", "count"),
    [
        (lost_connections, count_wills),
        (keep_alive_timeouts, count_wills),
        (delayed_wills, count_wills),
        (crash, count_wills),
        (stop, count_wills),
        (expired_sessions, lambda broker, _: broker.stats.sessions_expired),
        (expired_queued_messages, lambda broker, _: broker.stats.dropped["expired"]),
        (expired_retained_messages, lambda broker, _: FLEET - len(broker._core.retained)),
    ],
)
@run_async
async def test_one_turn_does_one_slice_of_the_work(tmp_path, prepare, count):
    wills = Counter()
    async with Machine(tmp_path, Config(), hooks=record_wills(wills)) as machine:
        strike = await prepare(machine)
        async with (
            Most(lambda: count(machine.broker, wills)) as work,
            Most(lambda: len(asyncio.all_tasks())) as tasks,
        ):
            await strike()
            await until(lambda: count(machine.broker, wills) == FLEET)
        assert work.most <= STEPS
        assert tasks.most <= STEPS
        assert set(wills.values()) <= {1}


@run_async
async def test_jobs_share_the_slice_and_sweep_finishes_them():
    done = []

    class Busy(Service):
        def sweep(self, now):
            for _ in range(50):
                yield done.append(self)

    broker = memory_broker()
    services = [Busy() for _ in range(10)]
    broker._core.services.extend(services)
    async with broker, Most(done.__len__) as work:
        await broker.sweep()
        assert min(Counter(done).values()) >= 50
    assert work.most <= STEPS
    assert len(set(done[:100])) > 1, "a long job does not keep the others waiting"


@run_async
async def test_sweeps_that_begin_during_a_job_keep_to_the_slice(tmp_path):
    async with Machine(tmp_path, Config()) as machine:
        await expired_queued_messages(machine)
        machine.pass_time(20)
        sweeps = []
        async with Most(lambda: machine.broker.stats.dropped["expired"]) as work:
            for _ in range(5):
                sweeps.append(asyncio.create_task(machine.broker.sweep()))
                await turns(1)
            await asyncio.gather(*sweeps)
        assert machine.broker.stats.dropped["expired"] == FLEET
        assert work.most <= STEPS


@pytest.mark.parametrize("prepare", [lost_connections, keep_alive_timeouts, delayed_wills])
@run_async
async def test_wills_that_wait_in_a_hook_hold_up_no_other(tmp_path, prepare):
    wills = Counter()
    released = asyncio.Event()

    async def on_publish(client, message):
        async with asyncio.timeout(60):
            if int(client.client_id[1:]) % 2 == 0:
                await released.wait()
        wills.update([message.topic_name])

    async with Machine(tmp_path, Config(), hooks=hook(on_publish=on_publish)) as machine:
        striking = asyncio.ensure_future((await prepare(machine))())
        await until(lambda: len(wills) == FLEET // 2)
        released.set()
        await striking
        await until(lambda: len(wills) == wills.total() == FLEET)


async def suspend(client_id):
    await asyncio.sleep(0)


@pytest.mark.parametrize("hooks", [[], [hook(on_session_ended=suspend)]], ids=["no hook", "waiting hook"])
@run_async
async def test_bulk_work_waits_for_the_disk_but_not_for_one_that_fails(tmp_path, monkeypatch, hooks):
    monkeypatch.setattr(slices, "MAX_BATCH_CHANGES", 20)
    async with Machine(tmp_path, Config(), hooks=hooks) as machine:
        broker = machine.broker
        await leave_fleet(broker)
        async with slow_disk(broker):
            sweeping = asyncio.create_task(machine.advance(200))
            await until(lambda: broker.stats.sessions_expired)
            await turns(10 * FLEET)
            assert broker.stats.sessions_expired <= 2 * 20
        with broken_disk(broker):
            await sweeping
            await until(lambda: broker.stats.sessions_expired == FLEET)
        await recovered(broker)


# ---- a client that returns before its turn


@pytest.mark.parametrize(
    ("prepare", "session_present", "will_count"),
    [(lost_connections, True, 1), (delayed_wills, True, 1), (expired_sessions, False, 0)],
)
@run_async
async def test_client_returns_before_its_turn(tmp_path, prepare, session_present, will_count):
    wills = Counter()
    states = []
    last = f"d{FLEET - 1}"
    progress = []  # of the bulk work, at each CONNACK
    observer = hook(
        on_session=lambda client_id, state, count: states.append(state),
        on_connack=lambda *_: progress.append(wills.total() + states.count("expired")),
    )
    async with Machine(tmp_path, Config(), hooks=[record_wills(wills), observer]) as machine:
        broker = machine.broker
        strike = await prepare(machine)
        with counted_slices(2):
            striking = asyncio.ensure_future(strike())
            await turns(2)
            peer = await connect(broker, last)
        assert progress[-1] < FLEET // 2
        assert peer.connack.session_present == session_present
        assert wills[f"will/{last}"] == will_count
        await striking
        await until(lambda: wills.total() + states.count("expired") == FLEET)
        await peer.expect_nothing()
        assert wills[f"will/{last}"] == will_count
        assert "taken_over" not in states


@run_async
async def test_disconnect_does_not_wait_behind_a_departing_fleet():
    async with memory_broker(clock=Clock()) as broker:
        await connect(broker, "unwanted")
        drop(await connect_fleet(broker))
        assert await broker.disconnect("unwanted")
        assert "unwanted" not in broker.clients
        assert broker.clients


# ---- one message for a fleet


async def send_qos_1(broker):
    (await connect(broker, "p")).send(Publish("all", b"x", 1, packet_id=1))


async def send_qos_2(broker):
    publisher = await connect(broker, "p")
    publisher.send(Publish("all", b"x", 2, packet_id=1, properties={"content_type": "text/plain"}))
    await publisher.expect(Pubrec)
    publisher.send(Pubrel(1))
    return publisher


async def send_will(broker):
    (await connect(broker, "p", will=Will("all", b"x", 1))).drop()


async def queued(broker):
    return Counter(each.queued for each in await broker.list_sessions() if each.client_id.startswith("d"))


@pytest.mark.parametrize("send", [send_qos_1, send_qos_2, send_will])
@run_async
async def test_fan_out_takes_many_turns(send):
    served = []
    counting = hook(on_publish_deliver=lambda client_id, message: served.append(client_id) or message)
    async with memory_broker(hooks=counting) as broker:
        await leave_fleet(broker, LARGE_FLEET, topic_filter="all")
        with counted_slices(2):
            async with Most(served.__len__) as work:
                await send(broker)
                await until(lambda: len(served) == LARGE_FLEET)
        assert work.most <= 3 * fan_out.SESSIONS_PER_STEP
        assert await queued(broker) == {1: LARGE_FLEET}


@run_async
async def test_fan_out_honours_no_local_for_a_will():
    async with memory_broker() as broker:
        await leave_fleet(broker, LARGE_FLEET, topic_filter="all")
        publisher = await connect(broker, "p", will=Will("all", b"x", 1))
        await publisher.subscribe("all", qos=1, no_local=True)
        publisher.drop()
        while await queued(broker) != {1: LARGE_FLEET}:
            await turns(1)
        await (await connect(broker, "p")).expect_nothing()


@run_async
async def test_error_in_a_fan_out_is_reported_to_its_publisher(monkeypatch):
    async with memory_broker() as broker:
        await leave_fleet(broker, LARGE_FLEET, topic_filter="all")
        monkeypatch.setattr(fan_out.RefusableFanOut, "_may_continue", boom)
        assert await (await connect(broker, "p")).publish("all", b"x", 1) == 0x83


@pytest.mark.parametrize("commits", [0, 1, 2, 100])
@run_async
async def test_qos_2_fan_out_is_exactly_once_across_a_kill(tmp_path, commits):
    """One subscriber is connected, and so is served ahead of the others."""
    async with Machine(tmp_path, Config()) as machine:
        broker = machine.broker
        await leave_fleet(broker, LARGE_FLEET, topic_filter="all")
        await connect(broker, "online", "all")
        publisher = await connect(broker, "p")
        publisher.send(Publish("all", b"x", 2, packet_id=1, properties={"content_type": "text/plain"}))
        await publisher.expect(Pubrec)
        with counted_slices(2):
            async with HeldStore(broker) as store:
                publisher.send(Pubrel(1))
                await until(lambda: journal_of(broker).pending_batch)
                for _ in range(commits):
                    await store.release_commit()
                await store.next_batch()
                await machine.kill(at_once=True)
        assert (await queued(machine.broker)) == {min(commits, 1): LARGE_FLEET}
        publisher = await connect(machine.broker, "p")
        publisher.send(Pubrel(1))
        await publisher.expect(Pubcomp)
        await machine.kill()
        assert await queued(machine.broker) == {1: LARGE_FLEET}
        for client_id in ("online", f"d{LARGE_FLEET - 1}"):
            online = await connect(machine.broker, client_id)
            packet = await online.expect(Publish)
            assert (packet.payload, packet.qos, packet.properties["content_type"]) == (b"x", 2, "text/plain")
            await online.expect_nothing()
        assert machine.broker._core.notes.items_with_prefix(fan_out.NOTE_PREFIX) == []


@pytest.mark.parametrize("trouble", ["failing disk", "stop", "repeated PUBREL"])
@run_async
async def test_qos_2_fan_out_is_exactly_once_despite(tmp_path, trouble):
    async with Machine(tmp_path, Config()) as machine:
        broker = machine.broker
        await leave_fleet(broker, LARGE_FLEET, topic_filter="all")
        with counted_slices(2):
            publisher = await send_qos_2(broker)
            await turns(2)
            if trouble == "failing disk":
                with broken_disk(broker):
                    await until(lambda: journal_of(broker).failure)
                await recovered(broker)
            elif trouble == "stop":
                await broker.stop()
            else:
                publisher = Peer(broker)
                publisher.send(Connect("p", **KEPT), Pubrel(1))
                await publisher.recv()
            await publisher.expect(Pubcomp)
        if trouble == "stop":
            await publisher.expect(Disconnect)
        else:
            await committed(broker)
        await machine.stop()
        assert await queued(machine.broker) == {1: LARGE_FLEET}
