"""A reader that starts in the deleted part of a log is told so."""

from datetime import UTC, datetime

import pytest

from tests.broadcast.receivers import receive
from tests.queues.helpers import connect, offsets, pairs, take
from tests.support.durable import Machine
from tests.support.peer import run_async


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("name", ["t", "$queue/q"])
@run_async
async def test_replay_from_a_deleted_offset_or_time(tmp_path, name, restarts):
    async with Machine(tmp_path) as machine:
        start = int(machine.wall.now)
        await machine.broker.streams.record("t")
        for _ in range(4):
            machine.pass_time(10)
            await machine.broker.publish(name, "x", qos=1)
        logs = machine.broker.streams if name == "t" else machine.broker.queues
        await logs.trim(name.removeprefix("$queue/"), before=3)
        if restarts:
            await machine.kill()
        cases = [
            ("2", 3, "2-2"),
            ("3", 3, None),
            ("earliest", 3, None),
            (f"t{start + 20}", 3, "1-2"),
            (f"t{start + 31}", 4, None),
        ]
        if name == "t" or not restarts:  # a queue does not store the time of its last deleted message
            cases.append((f"t{start + 21}", 3, None))
        for position, first, dropped in cases:
            client = await connect(machine.broker, position)
            await client.read(f"$stream/@{position}/{name}")
            packet = await client.recv()
            assert (offsets([packet]), pairs(packet).get("dropped")) == ([first], dropped), position
        async with machine.broker.streams.subscribe(name, start=datetime.fromtimestamp(start, UTC)) as replay:
            assert [each.dropped for each in await take(replay, 2)] == [(1, 2), None]


@run_async
async def test_broadcast_that_has_expired_is_a_gap(tmp_path):
    gaps = []
    async with Machine(tmp_path) as machine:
        queue = machine.broker.broadcast
        await queue.publish(b"first")
        await machine.broker.publish("$queue/bq", "brief", qos=1, properties={"message_expiry_interval": 1})
        await queue.publish(b"last")
        machine.pass_time(2)
        assert await receive(queue, 2, on_gap=lambda *gap: gaps.append(gap)) == [(1, b"first"), (3, b"last")]
        assert gaps == [(2, 2)]
