"""Groups as work queues: keeping their place and their jobs, sharing, hung workers, poison jobs, delays."""

from datetime import timedelta

import pytest

from broker import MqttError, QuotaExceeded
from broker.packet.packets import Puback, Publish
from tests.queues.helpers import connect, fill, is_idle, offsets, pairs, settings, take, user_properties
from tests.queues.workers import GROUP, next_job, pending, worker
from tests.support.durable import Machine
from tests.support.peer import run_async

DAYS = {"clean_start": False, "properties": {"session_expiry_interval": 6 * 86400}}
DAY = 86400


async def finish(client, count):
    done = []
    for _ in range(count):
        done.append(await client.expect(Publish))
        client.ack(done[-1])
    await client.take(0)
    return done


# ---- keeping a place


@pytest.mark.parametrize(
    ("topic_filter", "fields", "away", "is_kept"),
    [
        (GROUP, {}, 5 * DAY, True),
        ("$queue/q", DAYS, 5 * DAY, True),
        ("$queue/q", {}, DAY / 2, True),
        ("$queue/q", {}, DAY + 100, False),
    ],
)
@run_async
async def test_cursor_outlasts_a_pause(tmp_path, topic_filter, fields, away, is_kept):
    async with Machine(tmp_path, settings(maximum_age=0)) as machine:
        client = await worker(machine, "w", topic_filter, fields)
        await machine.advance(2 * DAY)
        await fill(machine.broker, "q", 3)
        await finish(client, 3)
        await client.cut()
        await machine.stop()
        await machine.advance(away)
        await machine.broker.queues.publish("p", "q", "4")
        client = await connect(machine.broker, "w", **fields)
        if not fields:
            await client.read(topic_filter)
        assert offsets([await client.expect(Publish)]) == [4 if is_kept else 1]


@pytest.mark.parametrize("fields", [DAYS, {}])
@run_async
async def test_late_acknowledgement_settles_no_other_job(tmp_path, fields, monkeypatch):
    starts = iter(range(0, 9000, 1000))
    monkeypatch.setattr("random.randrange", lambda _: next(starts))
    async with Machine(tmp_path, settings(in_flight=1)) as machine:
        await fill(machine.broker, "q", 3)
        (first,) = await (await worker(machine, "a", connect_fields=fields)).take(1)
        await machine.kill()
        await (await worker(machine, "b")).expect(Publish)
        late = await connect(machine.broker, "a", **fields)
        if not fields:
            await late.read(GROUP)
        assert offsets([await late.expect(Publish)]) == [2]
        late.ack(first)
        await late.cut()
        assert offsets([await (await worker(machine, "c")).expect(Publish)]) == [2]


# ---- full queues


@pytest.mark.parametrize("limit", [{"maximum_messages": 20}, {"maximum_bytes": 22_000}])
@pytest.mark.parametrize("overflow", [{}, {"overflow": "reject"}])
@run_async
async def test_full_queue_deletes_finished_jobs_and_refuses_to_delete_others(tmp_path, limit, overflow):
    async with Machine(tmp_path, settings(**limit, **overflow)) as machine:
        queues = machine.broker.queues
        async with queues.subscribe("w", "q", group="g") as session:
            for _ in range(60):
                await queues.publish("p", "q", bytes(1000))
                await (await take(session, 1))[0].ack()
        with pytest.raises(QuotaExceeded, match="share/g' has not acknowledged"):
            for _ in range(22):
                await queues.publish("p", "q", bytes(1000))
        await machine.stop()
        await machine.advance(61)
        queues = machine.broker.queues
        async with queues.subscribe("w", "q", group="g") as session:
            deliveries = await take(session, 20)
            assert [each.index for each in deliveries] == list(range(61, 81))
            await deliveries[-1].ack_all()
            await queues.publish("p", "q", bytes(1000))
        assert not machine.broker._core.stats.dropped


@run_async
async def test_total_limit_deletes_finished_jobs(tmp_path):
    async with Machine(tmp_path, settings(maximum_total_bytes=20_000)) as machine:
        queues = machine.broker.queues
        async with queues.subscribe("w", ["a", "b"], group="g") as session:
            for name in "a" * 15 + "b" * 60:
                await queues.publish("p", name, bytes(1000))
                await (await take(session, 1))[0].ack()
        assert sum(each.bytes for each in await queues.list()) <= 20_000


@pytest.mark.parametrize(
    ("options", "group", "cause"),
    [
        ({}, "", "size"),
        ({"overflow": "drop_oldest"}, "g", "size"),
        ({"maximum_age": 7 * DAY}, "g", "age"),
        ({}, "g", "trim"),
    ],
)
@run_async
async def test_unread_deletion_is_logged_and_counted(tmp_path, caplog, options, group, cause):
    async with Machine(tmp_path, settings(maximum_messages=10, **options)) as machine:
        queues = machine.broker.queues
        await fill(machine.broker, "q", 10)
        async with queues.subscribe("w", "q", group=group) as session:
            await (await take(session, 3))[-1].ack_all()
        if cause == "size":
            await fill(machine.broker, "q", 10)
        elif cause == "trim":
            await queues.trim("q", 11)
        await machine.advance(8 * DAY if cause == "age" else 61)
        assert machine.broker._core.stats.dropped == {"queue_trimmed": 7}
    assert f"of $queue/q that {'$share/g' if group else 'w'!r} had not acknowledged" in caplog.text


# ---- sharing


@run_async
async def test_late_workers_get_their_share_of_a_backlog(tmp_path):
    async with Machine(tmp_path, settings()) as machine:
        await fill(machine.broker, "q", 80)
        held = [len(await pending(await worker(machine, f"w{number}"))) for number in range(4)]
        assert all(1 <= count <= 10 for count in held)


@pytest.mark.parametrize(("options", "properties"), [({"in_flight": 100}, {}), ({}, {"in_flight": "100"})])
@run_async
async def test_explicit_window_is_filled(tmp_path, options, properties):
    async with Machine(tmp_path, settings(**options)) as machine:
        await fill(machine.broker, "q", 80)
        await (await worker(machine, "w", **properties)).take(80)


@run_async
async def test_hung_worker_gives_its_jobs_back(tmp_path, caplog):
    async with Machine(tmp_path, settings()) as machine:
        await fill(machine.broker, "q", 40)
        hung = await worker(machine, "hung")
        held = await pending(hung)
        healthy = await worker(machine, "healthy")
        await finish(healthy, 40 - len(held))
        await machine.advance(31)
        assert offsets(await finish(healthy, len(held))) == offsets(held)
        await fill(machine.broker, "q", 2)
        await finish(healthy, 2)
        assert "'hung' has not answered message 1" in caplog.text
        hung.ack(*held)
        await hung.take(0)
        await fill(machine.broker, "q", 2)
        assert len(await hung.take(1) + await healthy.take(1)) == 2


@pytest.mark.parametrize("names", ["a", "ab"])
@run_async
async def test_long_jobs_are_not_repeated_without_a_free_worker(tmp_path, names):
    async with Machine(tmp_path, settings()) as machine:
        workers = [await worker(machine, name) for name in names]
        await fill(machine.broker, "q", 6)
        held = {client: await pending(client) for client in workers}
        done = []
        while len(done) < 6:
            for _ in range(4):
                await machine.advance(25)
            for client, jobs in held.items():
                jobs += await pending(client)
                done += jobs[:1]
                client.ack(*jobs[:1])
                jobs[:] = jobs[1:] + await pending(client)
        assert sorted(offsets(done)) == [1, 2, 3, 4, 5, 6]
        assert not any("redelivered" in pairs(job) for job in done)


@run_async
async def test_forgotten_job_returns_while_its_worker_goes_on(tmp_path):
    async with Machine(tmp_path, settings()) as machine:
        client = await worker(machine, "w")
        await fill(machine.broker, "q", 2)
        await client.take(1)
        await machine.advance(31)
        await finish(client, 1)
        await machine.advance(1)
        assert offsets(await finish(client, 1)) == [1]


@pytest.mark.parametrize(
    ("ack_wait", "renews", "is_lost"), [("0", False, False), ("5", True, False), ("5", False, True)]
)
@run_async
async def test_member_chooses_and_renews_its_ack_wait(tmp_path, ack_wait, renews, is_lost):
    async with Machine(tmp_path, settings()) as machine:
        await fill(machine.broker, "q", 1)
        busy = await worker(machine, "busy", ack_wait=ack_wait)
        await busy.take(1)
        idle = await worker(machine, "idle")
        for _ in range(10):
            await machine.advance(4)
            if renews:
                await busy.read(GROUP, ack_wait=ack_wait)
        assert len(await pending(idle)) == is_lost


@run_async
async def test_python_worker_extends_its_lease(tmp_path):
    async with Machine(tmp_path, settings()) as machine:
        await fill(machine.broker, "q", 1)
        async with machine.broker.queues.subscribe("w", "q", group="g") as session:
            (job,) = await take(session, 1)
            for _ in range(5):
                await machine.advance(20)
                assert await job.extend()
            assert await is_idle(session)
            await machine.advance(31)
            assert not await job.extend()


# ---- failing jobs


@run_async
async def test_waiting_retries_block_no_other_job(tmp_path):
    async with Machine(tmp_path, settings()) as machine:
        await fill(machine.broker, "q", 1500)
        client = await worker(machine, "w")
        good = set()
        while len(good) < 1350:
            job = await client.expect(Publish)
            is_bad = int(job.payload) % 10 == 0
            client.ack(job, reason=0x83 * is_bad)
            if is_bad:
                await machine.advance(0.02)
            else:
                good.add(job.payload)
        assert await machine.broker.queues.dead_letters("q") == []


@pytest.mark.parametrize(
    ("limit", "crashes"), [({}, 5), *(({"maximum_deliveries": n}, n) for n in (1, 2, 3))]
)
@run_async
async def test_only_the_poison_job_becomes_a_dead_letter(tmp_path, limit, crashes):
    async with Machine(tmp_path, settings(in_flight=100, **limit)) as machine:
        await fill(machine.broker, "q", 151)
        for _ in range(crashes):
            client = await worker(machine, "w")
            assert offsets(await pending(client))[0] == 1
            await client.cut()
        assert sorted(offsets(await finish(await worker(machine, "w"), 150))) == list(range(2, 152))
        (letter,) = await machine.broker.queues.dead_letters("q")
        assert (letter.index, letter.consumer, letter.reason) == (1, "$share/g", "maximum_deliveries")


@run_async
async def test_dead_letter_is_listed_as_soon_as_its_job_is_rejected(tmp_path):
    async with Machine(tmp_path, settings()) as machine:
        queues = machine.broker.queues
        await fill(machine.broker, "q", 1)
        async with queues.subscribe("w", "q", group="g") as session:
            job = await anext(aiter(session))
            assert await job.reject(requeue=False)
            assert [letter.index for letter in await queues.dead_letters("q")] == [1]


@run_async
async def test_worker_that_loses_its_last_answers_buries_no_good_job(tmp_path):
    async with Machine(tmp_path, settings(in_flight=100)) as machine:
        await fill(machine.broker, "q", 9)
        while not (letters := await machine.broker.queues.dead_letters("q")):
            client = await worker(machine, "w")
            while (batch := await pending(client)) and 5 not in offsets(batch):
                client.ack(*batch)
            await client.cut()
        assert [letter.index for letter in letters] == [5]


@run_async
async def test_dead_letter_is_retried_for_its_consumer_only(tmp_path):
    async with Machine(tmp_path, settings()) as machine:
        queues = machine.broker.queues
        for number in "123":
            await queues.publish("p", "q", number, properties={"user_property": [("k", number)]})
        for group in "ab":
            async with queues.subscribe("w", "q", group=group) as session:
                for job in await take(session, 3):
                    await (job.reject(requeue=False) if group == "a" else job.ack())
        await machine.kill()
        queues = machine.broker.queues
        assert await queues.retry_dead_letters("q", consumer="$share/b") == 0
        assert await queues.retry_dead_letters("q", index=2) == 1
        assert [letter.index for letter in await queues.dead_letters("q")] == [1, 3]
        assert await queues.retry_dead_letters("q") == 2
        assert await queues.dead_letters("q") == []
        await queues.publish("p", "q", "new")
        retried = await finish(await worker(machine, "a", "$share/a/$queue/q"), 4)
        assert [job.payload for job in retried] == [b"2", b"1", b"3", b"new"]
        assert set(pairs(retried[0])) == {"k", "offset", "epoch", "timestamp", "queue"}
        assert retried[0].topic_name == "$queue/q"
        assert [job.payload for job in await finish(await worker(machine, "b", "$share/b/$queue/q"), 1)] == [
            b"new"
        ]
        assert not machine.broker._core.stats.dropped


# ---- delays


@pytest.mark.parametrize("kill", [False, True])
@run_async
async def test_delayed_jobs_arrive_when_due_across_a_restart(tmp_path, kill):
    async with Machine(tmp_path, settings()) as machine:
        publisher = await connect(machine.broker, "p")
        for delay in ("3000", "70.5", "100"):
            assert pairs(await publisher.append("$queue/q", delay.encode(), queue_delay=delay)) == {
                "delayed": "true"
            }
        assert await machine.broker.queues.publish("p", ["q", "r"], "1", delay=timedelta(seconds=1)) == {
            "q": 0,
            "r": 0,
        }
        await machine.restart_as(kill)
        client = await worker(machine, "w", in_flight="10")
        elapsed = 0
        for due in (1, 70.5, 100, 3000):
            await machine.advance(due - 0.25 - elapsed)
            await machine.broker.queues.publish("p", "q", "marker")
            assert (await next_job(machine, client)).payload == b"marker"
            await machine.advance(0.25)
            elapsed = due
            job = await next_job(machine, client)
            assert float(job.payload) == due and "queue-delay" not in pairs(job) and "$due" not in pairs(job)
        assert [(each.name, each.newest) for each in await machine.broker.queues.list()] == [
            ("q", 8),
            ("r", 1),
        ]


@run_async
async def test_delayed_retry_survives_a_restart_and_stays_with_its_group(tmp_path):
    async with Machine(tmp_path, settings()) as machine:
        await fill(machine.broker, "q", 1)
        await finish(await worker(machine, "other", "$queue/q"), 1)
        client = await worker(machine, "w")
        (job,) = await client.take(1)
        client.send(Puback(job.packet_id, 0x83, user_properties({"queue_delay": "600"})))
        await client.take(0)
        await machine.kill()
        client = await worker(machine, "w")
        other = await worker(machine, "other", "$queue/q")
        await machine.advance(599)
        assert await pending(client) == []
        await machine.advance(1)
        again = await next_job(machine, client)
        assert (again.payload, pairs(again)["redelivered"]) == (b"1", "1")
        assert await pending(other) == []


@run_async
async def test_invalid_delay_is_refused(tmp_path):
    async with Machine(tmp_path, settings()) as machine:
        publisher = await connect(machine.broker, "p")
        for delay in ("-1", "soon", "1e9", "99999999999", ""):
            refusal = await publisher.append("$queue/q", queue_delay=delay)
            assert (refusal.reason_code, refusal.properties["reason_string"][:19]) == (
                0x83,
                "invalid queue-delay",
            )
        with pytest.raises(MqttError, match="expect"):
            await machine.broker.queues.publish("p", "q", "x", delay=1, expect=0)
        with pytest.raises(ValueError, match="delay"):
            await machine.broker.queues.publish("p", "q", "x", delay=float("nan"))


@run_async
async def test_each_attempt_at_a_long_job_gets_more_time(tmp_path):
    async with Machine(tmp_path, settings()) as machine:
        workers = [await worker(machine, name) for name in "abcd"]
        await fill(machine.broker, "q", 1)
        starts = []
        for seconds in range(0, 200, 10):
            starts += [seconds for client in workers for _ in await pending(client)]
            await machine.advance(10)
        assert starts == [0, 30, 90]


@run_async
async def test_job_without_a_time_limit_is_reported(tmp_path, caplog):
    async with Machine(tmp_path, settings()) as machine:
        client = await worker(machine, "w", ack_wait="0")
        await fill(machine.broker, "q", 1)
        await client.take(1)
        await machine.advance(301)
        assert "'w' has not answered message 1 of $queue/q for 301 s" in caplog.text


@run_async
async def test_retrying_one_dead_letter_leaves_the_others_as_they_were(tmp_path):
    async with Machine(tmp_path, settings()) as machine:
        queues = machine.broker.queues
        await fill(machine.broker, "q", 3)
        async with queues.subscribe("w", "q") as jobs:
            for _ in range(3):
                await (await anext(jobs)).reject(requeue=False)
        await queues.publish("p", "barrier", b"")
        first = (await queues.dead_letters("q"))[0]
        for index in (3, 2):
            await machine.advance(100)
            assert await queues.retry_dead_letters("q", index=index) == 1
        (left,) = await queues.dead_letters("q")
        assert (left.index, left.timestamp, left.message) == (1, first.timestamp, first.message)


@pytest.mark.parametrize(("workers", "held"), [(1, 10), (2, 1)])
@run_async
async def test_only_a_lone_worker_can_collect_a_batch_without_a_window(workers, held, tmp_path, caplog):
    async with Machine(tmp_path, settings()) as machine:
        clients = [await worker(machine, f"w{number}") for number in range(workers)]
        await fill(machine.broker, "q", 10)
        received = [await pending(client) for client in clients]
        for _ in range(4):
            machine.clock.now += 1
            await machine.broker.sweep()
            for packets, client in zip(received, clients, strict=True):
                packets += await pending(client)
        assert [len(packets) for packets in received] == [held] * workers
        assert offsets(received[0]) == sorted(set(offsets(received[0])))
        machine.clock.now += 30
        await machine.broker.sweep()
        assert ("the option in-flight" in caplog.text) == (workers > 1)
