"""Random publishes, outages, bad and hanging messages, restarts and deploys.

Nothing is lost, each device stays in order, and the devices without a hanging call make progress.
"""

import asyncio
import random
from collections import defaultdict

import pytest

from broker import Broker, Capacity, Config, Message, Reject, RemoteBroker, Router, Unavailable
from broker.app import remote, schedule
from broker.queues import handler_consumer
from broker.runtime.backoff import Backoff
from tests.app.support import ANY_PORT
from tests.support.peer import run_async
from tests.support.waiting import until

DEVICES = "abcde"
TOPICS = ["site/{device}/+", "site/{device}/#", "+/{device}/+"]
BAD = {"fails": "KeyError", "rejected": "Reject", "malformed": "invalid message"}


class Machine:
    def __init__(self, seed, is_remote, store):
        self.dice = random.Random(seed)
        self.is_remote = is_remote
        self.store = store
        self.topic = TOPICS[0]
        self.name = "save"
        self.is_batched = False
        self.outage = None  # the type of its error
        self.kinds = []  # by the number of the message
        self.expected = defaultdict(list)
        self.stored = defaultdict(dict)
        self.identities = defaultdict(set)
        self.hanging = {}  # by device: the number of the message, and the event that ends its call

    async def insert(self, rows):
        for device, number, message in rows:
            self.identities[number].add((message.id, message.received_at))
            if device in self.hanging and self.hanging[device][0] == number:
                await self.hanging[device][1].wait()
        await asyncio.sleep(0)
        if self.outage and any(device != "a" for device, _, _ in rows):  # that one needs no database
            raise self.outage("the database is down")
        for _, number, _ in rows:
            if self.kinds[number] in BAD:
                raise {"fails": KeyError, "rejected": Reject}[self.kinds[number]](number)
        for device, number, _ in rows:
            self.stored[device][number] = None

    async def start(self):
        async def one(device: str, number: int, message: Message):
            await self.insert([(device, number, message)])

        async def many(device: list[str], numbers: list[int], messages: list[Message]):
            await self.insert(list(zip(device, numbers, messages, strict=True)))

        router = Router()
        on = router.on(self.topic, name=self.name, order_by="device", batch=3 if self.is_batched else None)
        on(many if self.is_batched else one)
        self.app = self.broker = Broker(
            Config(capacity=Capacity(grace_time=0.02)), listen=ANY_PORT, store=self.store
        )
        if self.is_remote:
            await self.broker.start()
            self.app = RemoteBroker(self.broker.addresses[0])
        self.app.include(router)
        await self.app.start()

    async def stop(self):
        await self.app.stop()
        await self.broker.stop()

    async def queue(self):
        names = [each.name for each in await self.broker.queues.list() if not each.name.endswith(".dead")]
        [name] = [each for each in names if f"/{self.name}/" in each]
        return name

    def send(self, device, kind, qos=1):
        number = len(self.kinds)
        self.kinds.append(kind)
        if kind not in BAD:
            self.expected[device].append(number)
        payload = f"{number}?" if kind == "malformed" else number
        return self.broker.publish(f"site/{device}/{self.dice.choice('xy')}", payload, qos=qos)

    # ---- the steps

    async def publish(self):
        devices = self.dice.sample(DEVICES, self.dice.choice([1, 5]))
        qos = self.dice.randrange(2)
        kinds = self.dice.choices(["good", *BAD], [60, 1, 1, 1], k=self.dice.choice([1, 5, 40]))
        await asyncio.gather(*[self.send(self.dice.choice(devices), kind, qos) for kind in kinds])

    async def toggle_outage(self):
        self.outage = None if self.outage else self.dice.choice([ConnectionError, Unavailable])

    async def toggle_hanging(self):
        device = self.dice.choice(DEVICES[-2:])
        if device in self.hanging:
            self.hanging.pop(device)[1].set()
        else:
            self.hanging[device] = (len(self.kinds), asyncio.Event())
            await self.send(device, "good")

    async def restart(self):
        await self.stop()
        await self.start()

    async def deploy(self):
        self.topic = self.dice.choice(TOPICS)
        self.is_batched = self.dice.random() < 0.4
        await self.restart()

    async def rename(self):
        old = await self.queue()
        self.name += "x"
        await self.restart()
        if await self.broker.queues.describe(old):
            await self.broker.queues.move_backlog(old, await self.queue())

    async def check_progress(self):
        if self.outage or (self.is_batched and self.hanging):  # a batch that hangs has other devices in it
            await asyncio.sleep(0.03)
            return
        for device in set(DEVICES).difference(self.hanging):
            await until(lambda device=device: len(self.stored[device]) == len(self.expected[device]))

    # ---- the invariants

    def check_order(self):
        for device, numbers in self.stored.items():
            assert list(numbers) == self.expected[device][: len(numbers)]

    async def finish(self):
        self.outage = None
        while self.hanging:
            self.hanging.popitem()[1][1].set()
        for device in DEVICES:
            await self.send(device, "good")
        await self.check_progress()
        await self.restart()
        self.check_order()
        letters = await self.broker.queues.dead_letters(await self.queue(), limit=10_000)
        errors = {int(each.message.text.rstrip("?")): each.error for each in letters}
        assert errors.keys() == {number for number, kind in enumerate(self.kinds) if kind in BAD}
        assert all(BAD[self.kinds[number]] in error for number, error in errors.items())
        assert all(len(each) == 1 for each in self.identities.values())
        assert len({each.pop()[0] for each in self.identities.values()}) == len(self.identities)


@pytest.mark.parametrize("is_remote", [False, True])
@pytest.mark.parametrize("seed", [0, *(pytest.param(each, marks=pytest.mark.full) for each in range(1, 16))])
@run_async
async def test_nothing_is_lost_order_holds_and_healthy_devices_progress(
    seed, is_remote, tmp_path, monkeypatch
):
    monkeypatch.setattr(schedule, "RETRY_DELAYS", Backoff(0.001, 0.002))
    monkeypatch.setattr(remote, "GRACE_SECONDS", 0.02)
    monkeypatch.setattr(handler_consumer, "LANE_PLACES", 4)
    machine = Machine(seed, is_remote, tmp_path / "db")
    steps = [machine.publish] * 24 + [machine.check_progress] * 10 + [machine.rename]
    steps += [machine.toggle_outage, machine.toggle_hanging, machine.restart, machine.deploy] * 4
    machine.dice.shuffle(steps)
    await machine.start()
    try:
        for step in steps:
            await step()
            machine.check_order()
        await machine.finish()
    finally:
        await machine.stop()
