"""A stopping broker assigns no more work, and loses none."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from broker.packet.packets import Publish
from tests.queues.helpers import KEEP, connect, is_idle
from tests.support.durable import Machine, slow_disk
from tests.support.peer import run_async, settle
from tests.support.wire import turns

JOBS = ("$share/g/$queue/q", "$queue/q")
LANES = ("$share/handlers/$queue/@on/save/t", "t")
SHARED = ("$share/g/t", "t")


async def member(machine, name, topic_filter, **fields):
    client = await connect(machine.broker, name, **fields)
    assert (await client.read(topic_filter)).reason_codes == [1]
    return client


async def count_until_closed(client):
    count = 0
    while packet := await client.recv():
        count += isinstance(packet, Publish)
    return count


@asynccontextmanager
async def stopping(broker):
    """Keep a stop waiting for the disk, with its connections still open."""
    async with slow_disk(broker):
        broker.notes("test").put("key", b"value")
        stop = asyncio.create_task(broker.stop())
        await turns()
        yield
    await stop


@pytest.mark.parametrize("holder_fields", [{}, KEEP], ids=["clean", "kept"])
@pytest.mark.parametrize("names", [JOBS, LANES, SHARED], ids=["jobs", "lanes", "shared"])
@run_async
async def test_work_waits_for_the_restart(tmp_path, names, holder_fields):
    topic_filter, topic_name = names
    async with Machine(tmp_path) as machine:
        holder = await member(machine, "holder", topic_filter, **holder_fields)
        await machine.broker.publish(topic_name, "work", qos=1)
        await holder.take(1)
        others = [await member(machine, f"clean{number}", topic_filter) for number in range(5)]
        others.append(await member(machine, "kept", topic_filter, **KEEP))
        async with stopping(machine.broker):
            holder.drop()
            await settle(machine.broker, "holder")
            await turns()
        assert [await count_until_closed(each) for each in others] == [0] * 6
        await machine.stop()
        heir = await connect(machine.broker, "holder" if holder_fields else "kept", **KEEP)
        assert (await heir.expect(Publish)).payload == b"work"


@run_async
async def test_queued_shared_messages_stay_in_order_with_a_member_that_is_kept(tmp_path):
    fields = {"clean_start": False, "properties": KEEP["properties"] | {"receive_maximum": 1}}
    async with Machine(tmp_path) as machine:
        holder = await member(machine, "holder", SHARED[0], **fields)
        for number in range(5):
            await machine.broker.publish("t", number, qos=1)
        other = await member(machine, "other", SHARED[0])
        async with stopping(machine.broker):
            holder.drop()
            await settle(machine.broker, "holder")
        assert await count_until_closed(other) == 0
        await machine.stop()
        holder = await connect(machine.broker, "holder", **KEEP)
        assert [int((await holder.expect(Publish)).payload) for _ in range(5)] == list(range(5))


@run_async
async def test_worker_in_the_program_gets_no_job_of_a_closed_connection(tmp_path):
    async with Machine(tmp_path) as machine:
        holder = await member(machine, "holder", JOBS[0])
        await machine.broker.publish(JOBS[1], "work", qos=1)
        await holder.take(1)
        async with machine.broker.queues.subscribe("local", "q", group="g") as jobs, stopping(machine.broker):
            holder.drop()
            await settle(machine.broker, "holder")
            assert await is_idle(jobs)
