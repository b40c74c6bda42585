"""What a queue keeps with the default retention, and whose unread messages it protects."""

import pytest

from broker import QuotaExceeded
from broker.packet.packets import Publish
from tests.queues.helpers import connect, fill, settings, take
from tests.queues.workers import worker
from tests.support.durable import Machine, journal_of
from tests.support.peer import run_async

DAY = 86400
NEVER = 0xFFFFFFFF


def session(seconds):
    return {"clean_start": False, "properties": {"session_expiry_interval": seconds}}


async def count(machine, name="q"):
    return sum(
        each.newest + 1 - each.oldest for each in await machine.broker.queues.list() if each.name == name
    )


async def finish(machine, number, group="g"):
    async with machine.broker.queues.subscribe("w", "q", group=group) as subscription:
        for delivery in await take(subscription, number):
            await delivery.ack()


@pytest.mark.parametrize(("options", "left"), [({}, 7), ({"maximum_age": 0}, 10), ({"maximum_age": DAY}, 0)])
@run_async
async def test_only_finished_messages_go_after_a_week(tmp_path, options, left):
    async with Machine(tmp_path, settings(**options)) as machine:
        await fill(machine.broker, "q", 10)
        await fill(machine.broker, "q.dead", 10)
        await finish(machine, 3)
        await machine.advance(DAY / 2)
        assert await count(machine) == 10
        await machine.stop(down=400 * DAY)
        assert await count(machine) == left
        assert await count(machine, "q.dead") == (10 if left else 0)
        assert bool(machine.broker._core.stats.dropped) == (not left)


@run_async
async def test_a_short_store_deletes_old_messages_that_no_consumer_waits_for(tmp_path, monkeypatch):
    async with Machine(tmp_path, settings()) as machine:
        await fill(machine.broker, "q", 10)
        await fill(machine.broker, "q.dead", 10)
        await finish(machine, 3)
        await machine.advance(8 * DAY)
        await fill(machine.broker, "q.dead", 2)
        disk = journal_of(machine.broker).disk
        monkeypatch.setattr(type(disk), "ceiling_bytes", property(lambda disk: disk.used_bytes))
        await machine.advance(61)
        assert (await count(machine), await count(machine, "q.dead")) == (7, 2)
        assert machine.broker._core.stats.dropped == {"queue_trimmed": 10}


@pytest.mark.parametrize(
    ("fields", "stays", "away", "is_protected"),
    [
        (session(NEVER), False, 80 * DAY, True),
        (session(3600), False, 0, True),
        (session(NEVER), False, 91 * DAY, False),
        (session(3600), False, 3700, False),
        ({}, True, 0, False),
        ({}, False, 0, False),
        (None, False, 400 * DAY, True),
    ],
    ids=["away", "briefly away", "expired", "soon expired", "hung viewer", "viewer", "registered"],
)
@run_async
async def test_a_full_queue_waits_for_a_reader_while_it_has_a_session(
    tmp_path, fields, stays, away, is_protected
):
    async with Machine(tmp_path, settings(maximum_messages=10, in_flight=1)) as machine:
        await fill(machine.broker, "q", 1)
        if fields is None:
            await machine.broker.queues.register("billing", persistent=True)
            async with machine.broker.queues.subscribe("billing", "q"):
                pass
        else:
            reader = await worker(machine, "billing", "$queue/q", fields)
            await reader.expect(Publish)
            if not stays:
                await reader.cut()
        if away:
            await machine.stop(down=away)
            await machine.advance(61)
        if not is_protected:
            await fill(machine.broker, "q", 30)
            assert machine.broker._core.stats.dropped["queue_trimmed"]
            return
        await fill(machine.broker, "q", 9)
        with pytest.raises(QuotaExceeded, match="'billing' has not acknowledged"):
            await fill(machine.broker, "q", 1)
        await machine.stop()
        await machine.advance(61)
        assert await count(machine) == 10
        if fields is not None:
            reader = await connect(machine.broker, "billing", **fields)
            assert dict((await reader.expect(Publish)).properties["user_property"])["offset"] == "1"
