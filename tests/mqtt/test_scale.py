"""Costs that must not grow with the size of a fleet. The tests count work instead of timing it."""

import asyncio
import logging

import pytest

from broker.core.router import MAX_OFFLINE_AT_ONCE
from broker.mqtt import server
from broker.packet.codec import encode
from broker.packet.packets import Disconnect, Puback, Publish
from broker.store import pacing
from tests.mqtt.fastlane.by_hand import V5, by_hand, joined, packets, publishes, take, topics
from tests.support.durable import Machine, broken_disk, committed, journal_of, recovered, slow_disk
from tests.support.peer import Clock, Peer, memory_broker, run_async
from tests.support.waiting import until
from tests.support.wire import turns

PERSISTENT = {"clean_start": False, "properties": {"session_expiry_interval": 3600}}


async def connected(broker, client_id, *filters, **fields):
    peer = Peer(broker)
    await peer.connect(client_id, **fields)
    if filters:
        await peer.subscribe(*filters, qos=1)
    return peer


async def leave_session(broker, client_id, topic_filter):
    peer = await connected(broker, client_id, topic_filter, **PERSISTENT)
    peer.send(Disconnect())
    await peer.expect_end()
    return broker._core.sessions.get(client_id)


@run_async
async def test_sweep_checks_only_clients_whose_deadline_is_near(monkeypatch):
    checked = []
    check = server.check_deadlines

    def counting_check(client, *arguments):
        checked.append(client.client_id)
        check(client, *arguments)

    monkeypatch.setattr(server, "check_deadlines", counting_check)
    clock = Clock()
    async with memory_broker(by_hand(), clock=clock) as broker:

        async def sweep_after(seconds):
            clock.now += seconds
            checked.clear()
            await broker.sweep()
            await turns(10)
            return sorted(checked)

        for number in range(200):
            await joined(broker, f"idle{number}", "t", keep_alive=600)
        await connected(broker, "silent", keep_alive=10)
        pinging = await connected(broker, "pinging", keep_alive=10)
        assert len(await sweep_after(0)) == 202
        assert await sweep_after(14) == []
        await pinging.expect_nothing()
        assert await sweep_after(1) == ["pinging", "silent"]
        assert "silent" not in broker.clients
        assert await sweep_after(13) == []
        assert await sweep_after(1) == ["pinging"]
        assert len(broker.clients) == 200
        await sweep_after(900)
        assert not broker.clients


@pytest.mark.parametrize("cause", ["incomplete packet", "not reading", "full queue"])
@run_async
async def test_timeouts_apply_to_a_client_that_was_idle(cause):
    clock = Clock()
    async with memory_broker(
        by_hand(queue_full="disconnect", maximum_queued_messages=1), clock=clock
    ) as broker:
        peer = await connected(broker, "c", "t", keep_alive=0, properties={"receive_maximum": 1})
        clock.now += 5
        await broker.sweep()
        if cause == "incomplete packet":
            peer.send_raw(b"\x30\x20\0")
        else:
            for _ in range(3):
                await broker.publish("t", bytes(1 << 20), qos=int(cause == "full queue"))
        await turns(10)
        assert "c" in broker.clients
        clock.now += 31
        await broker.sweep()
        await until(lambda: "c" not in broker.clients)


@run_async
async def test_long_client_id_is_shortened_in_the_log(caplog):
    caplog.set_level(logging.INFO)
    async with memory_broker() as broker:
        for _ in range(2):
            await connected(broker, "x" * 65_000)
    assert "xxx" in caplog.text and len(caplog.text) < 5000


@pytest.mark.parametrize("reason_code", [0, 0x10])
@run_async
async def test_varied_backlog_is_delivered_without_a_row_for_each_message(tmp_path, reason_code):
    async with Machine(tmp_path, by_hand()) as machine:
        broker = machine.broker
        await leave_session(broker, "s", "#")
        publisher = await connected(broker, "p")
        expected = []
        for _ in range(5):
            sent = [Publish(f"t/{n % 50}", bytes(40 + n % 48), 1, packet_id=n + 1) for n in range(200)]
            publisher.send(*sent)
            for _ in sent:
                await publisher.expect(Puback)
            await broker.publish("single", b"x", qos=1)
            expected += [*((each.topic_name, each.payload) for each in sent), ("single", b"x")]
        journal = journal_of(broker)
        changes = journal.change_count
        subscriber = await connected(broker, "s", **PERSISTENT)
        received = [await subscriber.expect(Publish) for _ in expected]
        assert [(each.topic_name, each.payload) for each in received] == expected
        subscriber.send(*(Puback(each.packet_id, reason_code) for each in received))
        await subscriber.expect_nothing()
        assert broker._core.sessions.get("s").message_bytes == 0
        # A Reason Code sends each PUBACK to the handler, which updates the row of its run.
        assert journal.change_count - changes < 100 + (len(expected) if reason_code else 0)


async def offline_fleet(broker):
    count = MAX_OFFLINE_AT_ONCE + 10
    sessions = []
    for start in range(0, count, 100):
        names = [f"d{number}" for number in range(start, min(start + 100, count))]
        sessions += await asyncio.gather(*(leave_session(broker, name, "all") for name in names))
    return sessions


@run_async
async def test_fan_out_to_offline_sessions_gives_others_turns_and_is_stored_before_puback(
    tmp_path, monkeypatch
):
    monkeypatch.setattr("broker.core.slices.SLICE_SECONDS", 0)  # a fast machine would need too few slices
    async with Machine(tmp_path, by_hand()) as machine:
        broker = machine.broker
        sessions = await offline_fleet(broker)
        publisher = await connected(broker, "p")
        other = await connected(broker, "other")
        with broken_disk(broker):
            assert await publisher.publish("all", b"refused", 1) == 0x97
        await recovered(broker)
        assert not any(session.queued_count for session in sessions)

        async with slow_disk(broker):
            publisher.send(Publish("all", b"x", 1, packet_id=1))
            await until(lambda: any(session.queued_count for session in sessions), interval=0)
            await other.expect_nothing()
            ended = next(session for session in sessions if not session.queued_count)
            replacement = asyncio.create_task(connected(broker, ended.client_id))
            await until(lambda: not ended.subscriptions)
        await replacement
        assert (await publisher.expect(Puback)).reason_code == 0
        assert ended.message_bytes == 0
        await machine.restart_as(kill=True)
        assert [each.queued_count for each in machine.broker._core.sessions] == [1] * (len(sessions) - 1)


@run_async
async def test_overlapping_fan_outs_keep_their_order():
    async with memory_broker(by_hand()) as broker:
        sessions = await offline_fleet(broker)
        await asyncio.gather(*(broker.publish("all", payload, qos=1) for payload in (b"1", b"2", b"3")))
        orders = {b"".join(each.message.payload for each in session.queue) for session in sessions}
        assert orders == {b"123"}


@pytest.mark.parametrize("qos", [0, 1])
@run_async
async def test_new_topics_follow_changes_of_wildcard_subscriptions(qos):
    async with memory_broker(by_hand()) as broker:
        await joined(broker, "p")
        first = await joined(broker, "first", "d/+", qos=1)
        assert take(broker, "p", publishes("d/1", "d/2", qos=qos)) == b""
        second = await joined(broker, "second", "d/+", qos=1)
        exact = await joined(broker, "exact", "d/4", qos=1)
        assert take(broker, "p", publishes("d/3", "d/4", "d/5", qos=qos)) == b""
        await turns()
        assert topics(first) == ["d/1", "d/2", "d/3", "d/4", "d/5"]
        assert topics(second) == ["d/3", "d/4", "d/5"]
        assert topics(exact) == ["d/4"]


@pytest.mark.parametrize("qos", [0, 1])
@run_async
async def test_fast_lane_rotates_through_a_group_and_passes_on_a_leavers_messages(qos):
    async with memory_broker(by_hand()) as broker:
        await joined(broker, "p")
        leaver = await joined(broker, "a", "$share/g/t/+", "own/+", qos=1)
        stayer = await joined(broker, "b", "$share/g/t/+", qos=1)
        assert take(broker, "p", publishes("t/1", "t/1", "own/1", "t/2", "t/3", qos=qos)) == b""
        await turns()
        received = packets(leaver)
        assert [each.topic_name for each in received] == ["t/1", "own/1", "t/2"]
        assert topics(stayer) == ["t/1", "t/3"]
        if qos:
            assert take(broker, "a", encode(Puback(received[0].packet_id), V5)) == b""
        leaver.incoming.put_nowait(encode(Disconnect(), V5))
        await turns(20)
        assert take(broker, "p", publishes("t/4", "t/5", qos=qos)) == b""
        await turns()
        assert topics(stayer) == ["t/2"] * qos + ["t/4", "t/5"]


@pytest.mark.parametrize("ending", ["timer", "puback", "stop"])
@run_async
async def test_steady_retained_messages_share_a_commit(tmp_path, monkeypatch, ending):
    monkeypatch.setattr(pacing, "IDLE_SECONDS", 3600)
    if ending != "timer":
        monkeypatch.setattr(pacing, "UNAWAITED_DELAY_SECONDS", 3600)
    async with Machine(tmp_path, by_hand()) as machine:
        journal = journal_of(machine.broker)
        publisher = await connected(machine.broker, "p")
        for _ in range(pacing.SUSTAINED_BATCHES + 1):
            await publisher.publish("t/0", b"old", 1, retain=True)
        batch = journal.open_batch
        for number in range(20):
            await publisher.publish(f"t/{number}", b"new", retain=True)
            await publisher.expect_nothing()
        if ending == "timer":
            await until(lambda: not journal.pending_batch)
        else:
            assert journal.open_batch == batch
        if ending == "puback":
            await publisher.publish("t/19", b"new", 1, retain=True)
        await machine.restart_as(kill=ending != "stop")
        reader = await connected(machine.broker, "s", "t/+")
        assert [(await reader.expect(Publish)).payload for _ in range(20)] == [b"new"] * 20


@run_async
async def test_commit_waits_briefly_for_a_subscriber_that_is_faster_than_the_disk(tmp_path, monkeypatch):
    monkeypatch.setattr(pacing, "IDLE_SECONDS", 3600)
    monkeypatch.setattr(pacing, "SUBSCRIBER_DELAY_SECONDS", 3600)
    async with Machine(tmp_path, by_hand()) as machine:
        broker = machine.broker
        subscriber = await connected(broker, "s", "t", **PERSISTENT)
        publisher = await connected(broker, "p")

        async def relay():
            publisher.send(Publish("t", b"x", 1, packet_id=1))
            subscriber.send(Puback((await subscriber.expect(Publish)).packet_id))
            await subscriber.expect_nothing()

        for _ in range(pacing.SUSTAINED_BATCHES + 1):
            async with slow_disk(broker):
                await relay()
            await publisher.expect(Puback)
        async with slow_disk(broker):
            await relay()
            await publisher.expect(Puback)  # delivered, so there is nothing to store

        monkeypatch.setattr(pacing, "SUBSCRIBER_DELAY_SECONDS", 0.002)
        journal_of(broker)._cancel_close_timer()
        async with slow_disk(broker):
            publisher.send(Publish("t", b"unacknowledged", 1, packet_id=1))
            await asyncio.sleep(0.01)
            await publisher.expect_nothing()
        await publisher.expect(Puback)
        await machine.restart_as(kill=True)
        subscriber = await connected(machine.broker, "s", **PERSISTENT)
        assert (await subscriber.expect(Publish)).payload == b"unacknowledged"


def keep_the_fleet(monkeypatch):
    """Let neither a pause nor a trial without delays end a fleet's waiting."""
    for constant in ("IDLE_SECONDS", "SAMPLE_SECONDS"):
        monkeypatch.setattr(pacing, constant, 3600)
    monkeypatch.setattr(pacing, "MIN_TRIAL_CREDIT", 0.0)


@pytest.mark.parametrize("devices", [1, pacing.MIN_FLEET_CLIENTS])
@run_async
async def test_occasional_publishers_share_a_commit_and_a_busy_one_does_not_wait(
    tmp_path, monkeypatch, devices
):
    keep_the_fleet(monkeypatch)
    async with Machine(tmp_path, by_hand()) as machine:
        broker = machine.broker
        await leave_session(broker, "s", "t")
        publishers = [await connected(broker, f"p{number}") for number in range(devices)]
        for number in range(pacing.MIN_FLEET_CLIENTS + 2):
            await publishers[number % devices].publish("t", b"old", 1)
        monkeypatch.setattr(pacing, "HURRIED_FLEET_DELAY_SECONDS", 3600)

        commits = journal_of(broker).commits
        for publisher in publishers:
            publisher.send(Publish("t", b"new", 1, packet_id=1))
            if devices > 1:
                await publisher.expect_nothing()
        if devices > 1:
            await connected(broker, "newcomer", **PERSISTENT)  # a change to a session is never delayed
        for publisher in publishers:
            await publisher.expect(Puback)
        assert journal_of(broker).commits == commits + 1

        await machine.restart_as(kill=True)
        subscriber = await connected(machine.broker, "s", **PERSISTENT)
        for payload in [b"old"] * (pacing.MIN_FLEET_CLIENTS + 2) + [b"new"] * devices:
            packet = await subscriber.expect(Publish)
            subscriber.send(Puback(packet.packet_id))
            assert packet.payload == payload


@pytest.mark.parametrize("reason", ["a command for the device", "a job", "a login", "a handler"])
@run_async
async def test_only_pubacks_wait_for_the_long_batch_of_a_patient_fleet(tmp_path, monkeypatch, reason):
    keep_the_fleet(monkeypatch)
    async with Machine(tmp_path, by_hand()) as machine:
        broker = machine.broker

        @broker.on("state", batch=1000, batch_wait=3600)
        async def collect(payloads: list[bytes]):
            pass

        @broker.on("alarm")
        async def react(payload: bytes):
            pass

        devices = [await connected(broker, f"p{n}", f"to/{n}") for n in range(pacing.MIN_FLEET_CLIENTS)]
        for device in devices:
            await device.publish("state", b"old", 1, retain=True)
        await committed(broker)
        monkeypatch.setattr(pacing, "FLEET_DELAY_SECONDS", 3600)

        devices[0].send(Publish("state", b"new", 1, retain=True, packet_id=1))
        await asyncio.sleep(5 * pacing.HURRIED_FLEET_DELAY_SECONDS)
        await devices[0].expect_nothing()
        if reason == "a login":
            await connected(broker, "newcomer", **PERSISTENT)
        else:
            topic_name = {"a job": "$queue/jobs", "a handler": "alarm"}.get(reason, "to/0")
            await devices[1].publish(topic_name, b"", 1)
        await devices[0].expect(Puback)
        await machine.restart_as(kill=True)
        assert (await machine.broker.get_retained("state")).payload == b"new"


@pytest.mark.parametrize(("waiting", "is_hurried"), [(1, False), (2, True)])
@run_async
async def test_backlog_behind_a_small_window_ends_the_pause_between_wakeups(waiting, is_hurried):
    async with memory_broker(by_hand()) as broker:
        subscriber = await connected(broker, "s", "t", properties={"receive_maximum": 1})
        for _ in range(1 + waiting):
            await broker.publish("t", b"x", qos=1)
        subscriber.send(Puback((await subscriber.expect(Publish)).packet_id))
        await subscriber.expect(Publish)
        assert broker._core.loop_iteration.expects_reply == is_hurried


@pytest.mark.parametrize(("busiest_rate", "waits"), [(2, True), (10, True), (40, False), (500, False)])
def test_the_rate_of_a_fleets_busiest_publisher_decides_whether_it_waits(monkeypatch, busiest_rate, waits):
    keep_the_fleet(monkeypatch)
    fleet = pacing.Fleet()
    now = next_at = 0.0
    chosen = []
    for batch in range(200):
        now += pacing.FLEET_DELAY_SECONDS
        for device in range(60 * batch + 1, 60 * batch + 61):
            fleet.count_wait(device)
        if now >= next_at:
            fleet.count_wait(0)
            chosen.append(fleet.may_wait)
            next_at = now + 1 / busiest_rate
        fleet.batch_closed(now)
    assert set(chosen[2:]) == {waits}


def test_a_fleet_that_sends_in_bursts_stays_patient():
    pacer = pacing.CommitPacer()
    now = 0.0
    chosen = []
    for batch in range(200):
        now += 0.02 if batch % 10 else 2
        for device in range(6 * batch, 6 * batch + 6):
            pacer.fleet.count_wait(device)
        pacer.batch_closed(now)
        pacer.batch_committed(now + 0.001, 0, 0)
        chosen.append(pacer.fleet.may_wait and pacer.is_sustained)
    assert chosen[20:].count(False) == 18, "only the trial in each burst does not wait"


@pytest.mark.parametrize(
    "case", ["delivered", "properties", "reason code", "one unanswered", "retained", "early"]
)
@run_async
async def test_a_fleets_batch_closes_without_a_commit_once_its_messages_are_delivered(
    tmp_path, monkeypatch, case
):
    keep_the_fleet(monkeypatch)
    monkeypatch.setattr(pacing, "MIN_FLEET_DELAY_SECONDS", 3600 if case == "early" else 0)
    async with Machine(tmp_path, by_hand()) as machine:
        broker = machine.broker
        await leave_session(broker, "offline", "warm-up")
        subscriber = await connected(broker, "s", "t", **PERSISTENT)
        devices = [await connected(broker, f"p{number}") for number in range(pacing.MIN_FLEET_CLIENTS)]
        for device in devices:
            await device.publish("warm-up", b"", 1)
        monkeypatch.setattr(pacing, "HURRIED_FLEET_DELAY_SECONDS", 3600)

        commits = journal_of(broker).commits
        properties = {"content_type": "text"} if case == "properties" else {}
        devices[0].send(
            Publish("t", b"first", 1, retain=case == "retained", packet_id=1, properties=properties)
        )
        first = await subscriber.expect(Publish)
        if case == "one unanswered":
            devices[1].send(Publish("t", b"second", 1, packet_id=1))
            await subscriber.expect(Publish)
        await devices[0].expect_nothing()
        subscriber.send(Puback(first.packet_id, 0x10 if case == "reason code" else 0))
        await subscriber.expect_nothing()
        if case in ("delivered", "properties", "reason code"):
            await devices[0].expect(Puback)
        await turns(20)
        await devices[0].expect_nothing()
        assert journal_of(broker).commits == commits
