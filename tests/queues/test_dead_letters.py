"""A dead letter stays readable. A retry either runs it, or refuses and keeps it."""

import asyncio

import pytest

from broker import Conflict, MqttError, QuotaExceeded
from tests.cluster.conftest import make_cluster as make_cluster
from tests.queues.helpers import connect, fill, is_idle, settings, take, user_properties
from tests.support.durable import Machine
from tests.support.peer import WAIT, run_async

EXPIRY = {"message_expiry_interval": 4}
LIMIT = 4


async def reject(queues, count, name="w", group=""):
    wanted = len(await queues.dead_letters("q")) + count
    async with queues.subscribe(name, "q", group=group) as jobs, asyncio.timeout(WAIT):
        for _ in range(count):
            await (await anext(jobs)).reject(requeue=False)
        while len(await queues.dead_letters("q")) < wanted:
            await asyncio.sleep(0.01)


async def finish(queues, count, name="w", group=""):
    messages = []
    async with queues.subscribe(name, "q", group=group) as jobs:
        for _ in range(count):
            (job,) = await take(jobs, 1)
            messages.append(job.message)
            await job.ack()
        assert await is_idle(jobs)
    return messages


@pytest.mark.parametrize("is_stored_with_deadline", [False, True])  # as by releases up to 0.4.0
@run_async
async def test_dead_letter_outlives_the_expiry_of_its_job(tmp_path, is_stored_with_deadline):
    async with Machine(tmp_path, settings()) as machine:
        queues = machine.broker.queues
        if is_stored_with_deadline:
            await finish(queues, 0)
            fields = user_properties({"dead_queue": "q", "dead_index": "1", "dead_consumer": "w"})
            await queues.publish("p", "q.dead", "job", properties=EXPIRY | fields)
        else:
            await queues.publish("p", "q", "job", properties=EXPIRY)
            await reject(queues, 1)
        await queues.publish("p", "q", "expires", properties=EXPIRY)
        await machine.stop(down=8)
        reader = await connect(machine.broker)
        await reader.read("$queue/q.dead")
        (letter,) = await reader.take(1)
        assert await machine.broker.queues.retry_dead_letters("q") == 1
        await machine.advance(8)
        (job,) = await finish(machine.broker.queues, 1)
        for message in (letter, job):
            assert message.payload == b"job" and "message_expiry_interval" not in message.properties


async def full_queue(broker, group=""):
    queues = broker.queues
    await fill(broker, "q", LIMIT)
    await reject(queues, LIMIT, group=group)
    for payload in "ab":
        await queues.publish("p", "q", payload)
    for moved in (2, 0):
        with pytest.raises(QuotaExceeded, match=f"moved {moved} dead letters .* full"):
            await queues.retry_dead_letters("q")
        assert [letter.index for letter in await queues.dead_letters("q")] == [3, 4]
    await broker.sweep()
    assert [job.payload for job in await finish(queues, 4, group=group)] == [b"a", b"b", b"1", b"2"]
    assert await queues.retry_dead_letters("q") == 2
    assert [job.payload for job in await finish(queues, 2, group=group)] == [b"3", b"4"]


async def full_queue_of_a_group(broker):
    await full_queue(broker, "g")


async def deleted_consumer(broker):
    queues = broker.queues
    await queues.publish("p", "q", "job", properties={"message_expiry_interval": 3600})
    for name in ("gone", "w"):
        await reject(queues, 1, name)
    await queues.unregister("gone")
    with pytest.raises(Conflict, match=r"moved 1 dead letters .* 'gone' is no longer a consumer"):
        await queues.retry_dead_letters("q")
    assert [letter.consumer for letter in await queues.dead_letters("q")] == ["gone"]
    assert [(job.payload, job.expires_at) for job in await finish(queues, 1)] == [(b"job", None)]


async def delay_beyond_the_expiry(broker):
    with pytest.raises(MqttError, match="would expire after 4 s, before its delay of 5 s"):
        await broker.queues.publish("p", "q", "job", properties=EXPIRY, delay=5)
    assert await broker.queues.publish("p", "q", "job", properties=EXPIRY, delay=3) == {"q": 0}


REFUSALS = [full_queue, full_queue_of_a_group, deleted_consumer, delay_beyond_the_expiry]


@pytest.mark.parametrize("overflow", ["keep_jobs", "drop_oldest", "reject"])
@pytest.mark.parametrize("scenario", REFUSALS)
@run_async
async def test_job_that_could_not_run_is_refused(tmp_path, scenario, overflow):
    async with Machine(tmp_path, settings(maximum_messages=LIMIT, overflow=overflow)) as machine:
        await scenario(machine.broker)


@pytest.mark.full
@pytest.mark.parametrize("scenario", REFUSALS)
def test_job_that_could_not_run_is_refused_in_a_cluster(make_cluster, scenario):
    node = make_cluster().node({"queues.maximum_messages": LIMIT})
    node.run(scenario(node.broker))
