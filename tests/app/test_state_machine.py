"""Random publishes, outages, bad and hanging messages, restarts, and good and bad deploys.

Nothing is lost, each device stays in order, and the devices without a hanging call make progress.
A fixed tour comes first, because the states that random steps meet depend on timing.
"""

import asyncio
import random
from collections import Counter, defaultdict

import pytest

from broker import Broker, Capacity, Config, Message, Reject, RemoteBroker, Router, Unavailable
from broker.app import schedule
from broker.app.application import DEFAULT_ATTEMPTS
from broker.queues.handlers import consumer as handler_consumer
from broker.runtime.backoff import Backoff
from tests.app.support import ANY_PORT
from tests.support.peer import run_async
from tests.support.states import States
from tests.support.waiting import until

DEVICES = "abcde"
TOPICS = ["site/{device}/+", "site/{device}/#", "+/{device}/+"]
BAD = {"fails": "KeyError", "rejected": "Reject", "malformed": "invalid message"}
OUTAGES = [ConnectionError, Unavailable]
MISTAKES = [NameError, RuntimeError, TimeoutError, ConnectionError]  # none is typical of bad data
LANE_PLACES = 4
STATES = [  # to meet with single messages, and again with batches
    *(f"{error.__name__} outlasts the attempts" for error in OUTAGES),
    *(f"dead letter: {kind}" for kind in BAD),
    *(f"bad deploy: {mistake}" for mistake in MISTAKES),
    "success during an outage",
    "restart during an outage",
    "restart during a hanging call",
    "progress beside a full, hanging lane",
    "new topic with a backlog",
    "new name with a backlog",
]


class Machine:
    def __init__(self, seed, is_remote, store):
        self.dice = random.Random(seed)
        self.is_remote = is_remote
        self.store = store
        self.topic = TOPICS[0]
        self.name = "save"
        self.is_batched = False
        self.outage = None  # the type of its error
        self.mistake = None  # of the deployed handler, which fails for every message
        self.mistaken_calls = 0
        self.kinds = []  # by the number of the message
        self.expected = defaultdict(list)
        self.stored = defaultdict(dict)
        self.identities = defaultdict(set)
        self.hanging = {}  # by device: the number of the message, and the event that ends its call
        self.hanging_calls = 0
        self.outage_calls = Counter()  # by message: its failed calls without others, since the latest start
        self.states = States()

    async def insert(self, rows):
        if self.mistake:
            self.mistaken_calls += 1
            raise self.mistake("celcius")
        for device, number, message in rows:
            self.identities[number].add((message.id, message.received_at))
            if device in self.hanging and self.hanging[device][0] == number:
                self.hanging_calls += 1
                try:
                    await self.hanging[device][1].wait()
                finally:
                    self.hanging_calls -= 1
        await asyncio.sleep(0)
        if self.outage and any(device != "a" for device, _, _ in rows):  # that one needs no database
            first = rows[0][1]
            self.outage_calls[first] += len(rows) == 1
            has_outlasted = self.outage_calls[first] > DEFAULT_ATTEMPTS
            self.states.meet(f"{self.outage.__name__} outlasts the attempts", has_outlasted)
            raise self.outage("the database is down")
        for _, number, _ in rows:
            if self.kinds[number] in BAD:
                self.states.meet("bad message in a batch", len(rows) > 1)
                raise {"fails": KeyError, "rejected": Reject}[self.kinds[number]](number)
        for device, number, _ in rows:
            self.stored[device][number] = None
        self.states.meet("success during an outage", self.outage)

    async def start(self):
        async def one(device: str, number: int, message: Message):
            await self.insert([(device, number, message)])

        async def many(device: list[str], numbers: list[int], messages: list[Message]):
            await self.insert(list(zip(device, numbers, messages, strict=True)))

        self.outage_calls.clear()
        router = Router()
        on = router.on(self.topic, name=self.name, order_by="device", batch=3 if self.is_batched else None)
        on(many if self.is_batched else one)
        self.app = self.broker = Broker(
            Config(capacity=Capacity(grace_time=0.02)), listen=ANY_PORT, store=self.store
        )
        if self.is_remote:
            await self.broker.start()
            self.app = RemoteBroker(self.broker.addresses[0], grace_time=0.02)
        self.app.include(router)
        await self.app.start()

    async def stop(self):
        await self.app.stop()
        await self.broker.stop()

    async def queue(self):
        names = [each.name for each in await self.broker.queues.list() if not each.name.endswith(".dead")]
        [name] = [each for each in names if f"/{self.name}/" in each]
        return name

    async def dead_letters(self):
        """Return the errors by the number of the message."""
        letters = await self.broker.queues.dead_letters(await self.queue(), limit=10_000)
        return {int(each.message.text.rstrip("?")): each.error for each in letters}

    def backlog(self, devices=DEVICES):
        return sum(len(self.expected[device]) - len(self.stored[device]) for device in devices)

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
        self.outage = None if self.outage else self.dice.choice(OUTAGES)

    async def toggle_hanging(self, device=None):
        device = device or self.dice.choice(DEVICES[-2:])
        if device in self.hanging:
            self.hanging.pop(device)[1].set()
        else:
            self.hanging[device] = (len(self.kinds), asyncio.Event())
            await self.send(device, "good")

    async def restart(self):
        self.states.meet("restart during an outage", self.outage and self.outage_calls)
        self.states.meet("restart during a hanging call", self.hanging_calls)
        await self.stop()
        await self.start()

    async def deploy(self):
        self.is_batched = self.dice.random() < 0.4
        await self.change_topic(self.dice.choice(TOPICS))

    async def deploy_mistake(self, mistake=None):
        """Run a handler that always fails until every device could have used up its attempts, then fix it."""
        self.outage = Unavailable  # the retries here are so quick that all devices must be waiting already
        await asyncio.gather(*[self.send(device, "good") for device in 2 * DEVICES])
        await self.stop()
        self.outage = None
        self.mistake = mistake or self.dice.choice(MISTAKES)
        self.mistaken_calls = 0
        await self.start()
        await until(lambda: self.mistaken_calls > 4 * DEFAULT_ATTEMPTS * len(DEVICES))
        self.states.meet(f"bad deploy: {self.mistake}", self.backlog())
        await self.stop()
        self.mistake = None
        await self.start()
        assert all(self.kinds[number] in BAD for number in await self.dead_letters())

    async def change_topic(self, topic):
        self.states.meet("new topic with a backlog", topic != self.topic and self.backlog())
        self.topic = topic
        await self.restart()

    async def rename(self):
        old = await self.queue()
        self.name += "x"
        await self.restart()
        if await self.broker.queues.describe(old):
            self.states.meet("new name with a backlog", self.backlog())
            await self.broker.queues.move_backlog(old, await self.queue())

    async def check_progress(self):
        if self.outage or (self.is_batched and self.hanging):  # a batch that hangs has other devices in it
            await asyncio.sleep(0.03)
            return
        await self.wait_for_healthy_devices()

    async def wait_for_healthy_devices(self):
        await until(lambda: not self.backlog(set(DEVICES).difference(self.hanging)))
        is_full = self.backlog(self.hanging) > 2 * LANE_PLACES  # batches get more places
        self.states.meet("progress beside a full, hanging lane", self.hanging_calls and is_full)

    # ---- the tour

    async def take_tour(self, is_batched):
        self.is_batched = is_batched
        await self.restart()
        self.states.clear()
        first = len(self.kinds)
        for error in OUTAGES:
            await self.outlast_attempts(error)
        for mistake in MISTAKES:
            await self.deploy_mistake(mistake)
        await self.check_progress()
        await self.deploy_with_backlog()
        for number in await self.dead_letters():
            self.states.meet(f"dead letter: {self.kinds[number]}", number >= first)
        self.states.require(*STATES)
        if is_batched:
            self.states.require("bad message in a batch")

    async def outlast_attempts(self, error):
        """Keep up an outage until a message has failed more often than a bad message may."""
        self.outage = error
        first = len(self.kinds)
        await asyncio.gather(*[self.send("b", kind) for kind in ["good", *BAD, "good"]])
        last = len(self.kinds) - 1
        await until(lambda: self.outage_calls[first] > DEFAULT_ATTEMPTS or self.outage_calls[last])
        assert not self.outage_calls[last], "the outage has used up the attempts of a message"
        if error is Unavailable:  # it stops all devices
            await self.restart()
        else:
            await self.send("a", "good")
            await until(lambda: not self.backlog("a"))
        self.outage = None
        await self.check_progress()
        while last - 1 not in await self.dead_letters():  # the last message may have had its turn early
            await asyncio.sleep(0.01)
        self.check_order()

    async def deploy_with_backlog(self):
        await self.toggle_hanging("e")
        await until(lambda: self.hanging_calls)
        await asyncio.gather(*[self.send(device, "good") for device in "e" * 3 * LANE_PLACES + DEVICES])
        await self.wait_for_healthy_devices()
        await self.change_topic(TOPICS[TOPICS.index(self.topic) - 1])
        await self.rename()
        await self.toggle_hanging("e")
        await self.check_progress()
        self.check_order()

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
        errors = await self.dead_letters()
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
    monkeypatch.setattr(handler_consumer, "LANE_PLACES", LANE_PLACES)
    machine = Machine(seed, is_remote, tmp_path / "db")
    steps = [machine.publish] * 24 + [machine.check_progress] * 10 + [machine.rename, machine.deploy_mistake]
    steps += [machine.toggle_outage, machine.toggle_hanging, machine.restart, machine.deploy] * 4
    machine.dice.shuffle(steps)
    await machine.start()
    try:
        await machine.take_tour(is_batched=True)
        await machine.take_tour(is_batched=False)
        for step in steps:
            await step()
            machine.check_order()
        await machine.finish()
    finally:
        await machine.stop()
