"""Random operations on a real broker, compared after each step with a simple model of one cursor."""

import random

import pytest

from tests.queues.helpers import KEEP, connect, pairs, progress, settings
from tests.support.durable import Machine
from tests.support.peer import run_async

WINDOW = 4
STEPS = 150


class Model:
    def __init__(self):
        self.oldest = 1
        self.newest = 0
        self.dead = 0
        self.seek(1)

    def seek(self, index):
        self.acked = index - 1
        self.next = index
        self.outstanding = set()
        self.held = set()  # outstanding, and sent on this connection

    def ack(self, index):
        self.outstanding.remove(index)
        self.held.remove(index)
        self.acked = max(self.acked, index)

    def trim(self, before):
        self.oldest = before
        self.outstanding -= set(range(before))
        self.held &= self.outstanding

    def deliver(self):
        """Return the indexes that must arrive now."""
        waiting = [
            *sorted(self.outstanding - self.held),
            *range(max(self.next, self.oldest), self.newest + 1),
        ]
        due = waiting[: WINDOW - len(self.held)]
        self.outstanding.update(due)
        self.held.update(due)
        self.next = max(self.next, max(due, default=0) + 1)
        return due


@pytest.mark.parametrize(
    "seed", [*range(4), *(pytest.param(n, marks=pytest.mark.full) for n in range(4, 40))]
)
@run_async
async def test_broker_agrees_with_model(tmp_path, seed):
    rng = random.Random(seed)
    owner, topic_filter = ("$share/g", "$share/g/$queue/q") if seed % 2 else ("c", "$queue/q")
    model = Model()
    packets = {}  # by index, in the order of sending
    weights = {"publish": 12, "ack": 9, "requeue": 2, "dead": 1, "seek": 1, "trim": 1, "cut": 2, "restart": 1}
    config = settings(in_flight=WINDOW, reject_delay=0, cursor_interval=0, maximum_deliveries=0)
    async with Machine(tmp_path, config) as machine:
        client = await connect(machine.broker, **KEEP)
        await client.read(topic_filter)
        for step, action in enumerate(rng.choices(list(weights), list(weights.values()), k=STEPS)):
            queues = machine.broker.queues
            resent = None
            if action == "publish":
                model.newest += 1
                assert await queues.publish("p", "q", str(model.newest)) == {"q": model.newest}
            elif action == "seek":
                model.seek(rng.randint(1, model.newest + 1))
                await client.read(topic_filter, seek=f"offset={model.next}")
            elif action == "trim":
                model.trim(min(model.oldest + rng.randrange(12), model.newest + 1))
                await queues.trim("q", model.oldest)
            elif action in ("cut", "restart"):
                await (client.cut() if action == "cut" else machine.restart_as(kill=rng.random() < 0.5))
                clean_start = rng.random() < 0.5
                client = await connect(machine.broker, **KEEP | {"clean_start": clean_start})
                if clean_start:
                    await client.read(topic_filter)
                elif owner == "c":  # MQTT requires the original order
                    resent = [index for index in packets if index in model.held]
                model.held.clear()
            elif model.held:
                index = rng.choice(sorted(model.held))
                client.ack(packets[index], reason={"ack": 0, "requeue": 0x97, "dead": 0x80}[action])
                if action == "requeue":
                    model.held.remove(index)
                else:
                    model.ack(index)
                    model.dead += action == "dead"
            due = model.deliver()
            for index, packet in zip(resent or due, await client.take(len(due)), strict=True):
                found = (int(pairs(packet)["offset"]), int(packet.payload), packet.dup)
                assert found == (index, index, bool(resent)), (step, action)
                packets.pop(index, None)
                packets[index] = packet
            assert await progress(machine.broker, owner) == (model.acked, sorted(model.outstanding)), step
        assert await machine.broker.queues.publish("p", "q.dead", "") == {"q.dead": model.dead + 1}
