"""Retrying or deleting some dead letters leaves the order and the positions of the others alone."""

import asyncio
import random
from contextlib import suppress

import pytest

from broker import Broker, Reject, StoreUnavailable
from tests.app.support import problems
from tests.cluster.conftest import make_cluster as make_cluster
from tests.queues.helpers import connect, fill, is_idle, settings, take
from tests.queues.test_dead_letters import finish, reject
from tests.support.durable import Machine, broken_disk
from tests.support.peer import Clock, memory_broker, run_async
from tests.support.waiting import until


async def fail_jobs(broker, count):
    await fill(broker, "q", count)
    await reject(broker.queues, count)
    return await broker.queues.dead_letters("q")


def numbers(messages):
    return [int(each.payload) for each in messages]


async def listed(broker):
    return numbers(each.message for each in await broker.queues.dead_letters("q", limit=10_000))


async def delete(broker, letter):
    return await broker.queues.delete_dead_letters("q", position=letter.position)


async def retry_after_a_deletion(broker):
    letters = await fail_jobs(broker, 5)
    assert [await delete(broker, letters[2]) for _ in range(2)] == [1, 0]
    assert await broker.queues.dead_letters("q") == letters[:2] + letters[3:]
    assert await broker.queues.retry_dead_letters("q") == 4
    assert numbers(await finish(broker.queues, 4)) == [1, 2, 4, 5]


async def retry_of_some(broker):
    queues = broker.queues
    letters = await fail_jobs(broker, 5)
    assert await queues.retry_dead_letters("q", index=4) == 1
    assert await queues.retry_dead_letters("q", position=letters[1].position) == 1
    assert await queues.retry_dead_letters("q", position=letters[1].position) == 0
    assert await queues.retry_dead_letters("q") == 3
    assert numbers(await finish(queues, 5)) == [4, 2, 1, 3, 5]


async def retry_for_one_consumer(broker):
    queues = broker.queues
    for number in "123":
        await queues.publish("p", "q", number)
        for name in "ab":
            await reject(queues, 1, name)
    letters = await queues.dead_letters("q")
    assert await queues.retry_dead_letters("q", consumer="b") == 3
    assert await queues.dead_letters("q") == letters[::2]
    assert await queues.delete_dead_letters("q") == 3


async def positions_of_one_list(broker):
    letters = await fail_jobs(broker, 20)
    for letter in random.Random(1).sample(letters, len(letters)):
        assert await delete(broker, letter) == 1
        letters.remove(letter)
        assert await broker.queues.dead_letters("q") == letters
    assert (await broker.queues.describe("q.dead")).bytes == 0


async def arrival_during_a_deletion(broker):
    letters = await fail_jobs(broker, 5)
    await broker.queues.publish("p", "q", "6")
    async with broker.queues.subscribe("w", "q") as jobs:
        (job,) = await take(jobs, 1)
        await asyncio.gather(delete(broker, letters[3]), job.reject(False), delete(broker, letters[1]))
    assert await listed(broker) == [1, 3, 5, 6]


async def readers_of_the_dead_letter_queue(broker):
    letters = await fail_jobs(broker, 5)
    for letter in letters[2::2]:
        await delete(broker, letter)
    for reader in (
        broker.queues.subscribe("audit", "q.dead"),
        broker.queues.subscribe("member", "q.dead", group="g"),
        broker.streams.subscribe("$queue/q.dead", start="oldest"),
    ):
        async with reader as session:
            assert numbers(each.message for each in await take(session, 3)) == [1, 2, 4]
            assert await is_idle(session)


async def queue_made_again(broker):
    await delete(broker, (await fail_jobs(broker, 3))[1])
    await broker.queues.delete("q.dead")
    await fail_jobs(broker, 3)
    assert await listed(broker) == [1, 2, 3]


async def trim_across_a_deleted_letter(broker):
    await delete(broker, (await fail_jobs(broker, 5))[1])
    assert await broker.queues.trim("q.dead", 4) == 2
    assert await listed(broker) == [4, 5]


SCENARIOS = [
    retry_after_a_deletion,
    retry_of_some,
    retry_for_one_consumer,
    positions_of_one_list,
    arrival_during_a_deletion,
    readers_of_the_dead_letter_queue,
    queue_made_again,
    trim_across_a_deleted_letter,
]


@pytest.mark.parametrize("is_stored", [False, True])
@pytest.mark.parametrize("scenario", SCENARIOS)
@run_async
async def test_order_is_kept(tmp_path, scenario, is_stored):
    async with Broker(listen=[], store=tmp_path / "db" if is_stored else None) as broker:
        await scenario(broker)


@pytest.mark.full
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_order_is_kept_in_a_cluster(make_cluster, scenario):
    node = make_cluster().node()
    node.run(scenario(node.broker))


@pytest.mark.full
def test_all_nodes_know_the_deleted_letters(make_cluster):
    cluster = make_cluster()
    first = cluster.node()
    second = cluster.node()
    letters = first.run(fail_jobs(first.broker, 5))
    for node, letter in [(first, letters[3]), (second, letters[1])]:
        assert node.run(delete(node.broker, letter)) == 1
    for node in (first, second, cluster.node()):
        assert node.run(listed(node.broker)) == [1, 3, 5]


@pytest.mark.parametrize("is_killed", [False, True])
@run_async
async def test_deleted_letter_stays_deleted_after_a_restart(tmp_path, is_killed):
    async with Machine(tmp_path, settings()) as machine:
        await delete(machine.broker, (await fail_jobs(machine.broker, 5))[2])
        await machine.restart_as(is_killed)
        assert await listed(machine.broker) == [1, 2, 4, 5]
        reader = await connect(machine.broker)
        await reader.read("$queue/q.dead")
        assert numbers(await reader.take(4)) == [1, 2, 4, 5]


@run_async
async def test_interrupted_retry_loses_nothing(tmp_path):
    async with Machine(tmp_path, settings()) as machine:
        await fail_jobs(machine.broker, 5)
        with broken_disk(machine.broker):
            with suppress(StoreUnavailable):
                await machine.broker.queues.retry_dead_letters("q", index=3)
            assert await listed(machine.broker) == [1, 2, 3, 4, 5]
            await machine.kill(at_once=True)
        assert await listed(machine.broker) == [1, 2, 3, 4, 5]


@pytest.mark.parametrize("overflow", ["keep_jobs", "drop_oldest", "reject"])
@pytest.mark.parametrize("limit", [{"maximum_messages": 5}, {"maximum_bytes": 5900}], ids=str)
@run_async
async def test_deleted_letters_make_room_in_a_full_queue(tmp_path, caplog, limit, overflow):
    async with Machine(tmp_path, settings(overflow=overflow, **limit)) as machine:

        async def fail(number):
            await machine.broker.queues.publish("p", "q", f"{number:01000}")
            await reject(machine.broker.queues, 1)

        for number in range(1, 6):
            await fail(number)
        for number in range(6, 20):
            await delete(machine.broker, (await machine.broker.queues.dead_letters("q"))[2])
            await fail(number)
        await machine.stop()
        await machine.advance(61)
        assert await listed(machine.broker) == [1, 2, 17, 18, 19]
        assert "no consumer had read" not in caplog.text
        if overflow != "reject":
            for number in range(20, 23):
                fields = [("dead-queue", "q"), ("dead-index", str(number))]
                await machine.broker.queues.publish(
                    "p", "q.dead", f"{number:01000}", properties={"user_property": fields}
                )
            await machine.advance(61)
            assert await listed(machine.broker) == [18, 19, 20, 21, 22]
            assert "[queue_trimmed, 1 in all]" in caplog.text


async def retry_that_fails_again(broker):
    """The queue of dead letters is full, and the letter returns as soon as it can."""
    queues = broker.queues
    await fail_jobs(broker, 5)
    async with queues.subscribe("w", "q") as jobs:

        async def fail_again():
            await (await anext(jobs)).reject(requeue=False)

        for _ in range(20):
            letters = await queues.dead_letters("q")
            await asyncio.gather(queues.retry_dead_letters("q", position=letters[2].position), fail_again())
            assert await listed(broker) == numbers(letters[index].message for index in (0, 1, 3, 4, 2))


@pytest.mark.parametrize("is_stored", [False, True])
@run_async
async def test_retry_that_fails_again_displaces_nothing(tmp_path, is_stored):
    store = tmp_path / "db" if is_stored else None
    async with Broker(settings(maximum_messages=5), listen=[], store=store) as broker:
        await retry_that_fails_again(broker)


@pytest.mark.full
def test_retry_that_fails_again_displaces_nothing_in_a_cluster(make_cluster):
    node = make_cluster().node({"queues.maximum_messages": 5})
    node.run(retry_that_fails_again(node.broker))


@run_async
async def test_problem_list_follows_the_letters_that_are_left():
    broker = Broker(listen=[])

    @broker.on("readings")
    async def save(number: int):
        raise Reject(f"bad {number}")

    async def shows(count, latest):
        await until(lambda: f"has {count} dead" in problems(broker) and f"bad {latest};" in problems(broker))

    async with broker:
        for number in range(1, 6):
            await broker.publish("readings", number, qos=1)
        await shows(5, latest=5)
        letters = await broker.queues.dead_letters(handler="save")
        for letter, count, latest in [(letters[2], 4, 5), (letters[4], 3, 4), (letters[3], 2, 2)]:
            await broker.queues.delete_dead_letters(handler="save", position=letter.position)
            await broker.sweep()
            await shows(count, latest)


@run_async
async def test_problem_list_has_the_deadline_of_the_oldest_letter_that_is_left():
    wall = Clock(1_700_000_000.0)
    clock = Clock()
    broker = memory_broker(settings(maximum_age=36_000), clock=clock, wall=wall)

    @broker.on("readings")
    async def save(number: int):
        raise Reject("bad")

    async with broker:
        for number in range(1, 4):
            await broker.publish("readings", number, qos=1)
            await until(lambda count=number: f"has {count} dead" in problems(broker))
            for each in (clock, wall):
                each.now += 3600
        letters = await broker.queues.dead_letters(handler="save")
        for letter, hours in [(letters[1], 7), (letters[0], 9)]:
            await broker.queues.delete_dead_letters(handler="save", position=letter.position)
            await broker.sweep()
            assert f"the oldest is deleted in {hours}.0 h" in problems(broker)


@run_async
async def test_deleted_letter_does_not_move_to_another_handler(tmp_path):
    async def save(number: int):
        raise Reject("bad")

    async def store(number: int):
        pass

    former = Broker(listen=[], store=tmp_path / "db")
    former.on("readings")(save)
    async with former:
        for number in range(1, 6):
            await former.publish("readings", number, qos=1)
        await until(lambda: "has 5 dead" in problems(former))
        for letter in (await former.queues.dead_letters("save"))[2::2]:
            await former.queues.delete_dead_letters("save", position=letter.position)
    broker = Broker(listen=[], store=tmp_path / "db")
    broker.on("readings")(store)
    async with broker:
        await broker.queues.move_backlog("save", "store")
        assert numbers(each.message for each in await broker.queues.dead_letters("store")) == [1, 2, 4]
