"""The stated failure policies, with the default delays on the test kit's clock."""

import asyncio
import os
import random
import re
import shlex
import subprocess
import sys
from collections import Counter, defaultdict

import pytest

from broker import Broker, Config, Http, Reject, RemoteBroker, Router, Unavailable
from broker.config.queues import Queues
from broker.errors import QuotaExceeded
from broker.testing import MqttBroker
from tests.app.support import application, problems, start_application
from tests.support.peer import run_async
from tests.support.states import States
from tests.support.waiting import until

ATTEMPTS = 3
ERRORS = [AttributeError, NameError, ConnectionError, TimeoutError]
KINDS = ["good", "flaky", "unavailable", "rejected", "fails", "unfit"]
BOTH_FORMS = pytest.mark.parametrize("form", ["embedded", "remote"])
TOKEN = "a-token-for-the-tests-of-policies"


def predict(policy, kind, is_fixed):
    """The model: return the fate of a message at the front of its topic."""
    if kind in ("fails", "unfit") and not is_fixed:
        return "waits" if policy == "wait" else "dead"
    return "dead" if kind == "rejected" else "handled"


def create_app(form):
    return Broker() if form == "embedded" else RemoteBroker("tcp://127.0.0.1:1")


def publish(mqtt, messages):
    async def send():
        await asyncio.gather(*(mqtt.broker.publish(f"d/{name}", each, qos=1) for name, each in messages))

    asyncio.run(send())
    mqtt.wait_for_handlers()


class Machine:
    def __init__(self, app, mqtt, policy, topics, batch):
        self.app = app
        self.mqtt = mqtt
        self.policy = policy
        self.topics = topics
        self.batch = batch
        self.dice = random.Random(f"{policy} {topics} {batch}")
        self.kinds = []  # by the number of the message
        self.waiting = defaultdict(list)
        self.expected = {"handled": defaultdict(list), "dead": defaultdict(list)}
        self.handled = defaultdict(list)
        self.called_alone = defaultdict(list)
        self.states = States()
        self.is_fixed = False
        self.deploy()

    def insert(self, rows):
        if len(rows) == 1:
            self.called_alone[rows[0][0]].append(rows[0][1])
        for device, number in rows:
            kind = self.kinds[number]
            calls = self.called_alone[device].count(number)
            if kind == "rejected":
                raise Reject
            if kind == "unavailable" and calls < 2:
                raise Unavailable(retry_after=1)
            if (kind == "fails" and not self.is_fixed) or (kind == "flaky" and calls < ATTEMPTS):
                self.states.meet("failed batch", len(rows) > 1)
                raise ERRORS[number % len(ERRORS)]
        for device, number in rows:
            self.handled[device].append(number)

    def deploy(self):
        model = float if self.is_fixed else int

        async def one(device: int, number: model):
            self.insert([(device, int(number))])

        async def many(device: list[int], numbers: list[model]):
            self.insert(list(zip(device, map(int, numbers), strict=True)))

        options = {"attempts": ATTEMPTS} if self.policy == "dead_letter" else {}
        self.router = Router()
        on = self.router.on("d/{device}", name="save", on_failure=self.policy, batch=self.batch, **options)
        on(many if self.batch else one)
        self.app.include(self.router)
        self.mqtt.wait_for_handlers()

    def send(self):
        messages = []
        for kind in self.dice.sample(KINDS, len(KINDS)) + self.dice.choices(["good", "fails"], k=self.topics):
            number = len(self.kinds)
            device = self.dice.randrange(self.topics)
            self.kinds.append(kind)
            self.waiting[device].append(number)
            messages.append((device, number + 0.5 if kind == "unfit" else number))
        publish(self.mqtt, messages)

    def restart(self):
        self.send()
        self.mqtt.restart()
        self.mqtt.wait_for_handlers()

    def toggle_fix(self):
        self.app.exclude(self.router)
        self.is_fixed = not self.is_fixed
        self.deploy()

    def check(self):
        self.mqtt.clock.advance(70)
        self.mqtt.wait_for_handlers()
        for device, numbers in self.waiting.items():
            while (
                numbers and (fate := predict(self.policy, self.kinds[numbers[0]], self.is_fixed)) != "waits"
            ):
                self.states.meet(f"{self.kinds[numbers[0]]} {fate}")
                self.expected[fate][device].append(numbers.pop(0))
        dead = defaultdict(list)
        for each in asyncio.run(self.mqtt.broker.queues.dead_letters(handler="save", limit=1000)):
            dead[int(each.message.topic[2:])].append(int(each.message.json()))
        assert {"handled": self.handled, "dead": dead} == self.expected
        assert all(numbers == sorted(numbers) for numbers in self.called_alone.values())
        assert problems(self.mqtt.broker).count("--reject") == any(self.waiting.values())


@BOTH_FORMS
@pytest.mark.parametrize("batch", [None, 7])
@pytest.mark.parametrize("topics", [1, 2, 50])
@pytest.mark.parametrize("policy", ["wait", "dead_letter"])
def test_policy_follows_its_model(policy, topics, batch, form, caplog):
    caplog.set_level("CRITICAL", "broker")
    app = create_app(form)
    with MqttBroker(app=app, allow_hook_errors=True, timeout=30) as mqtt:
        machine = Machine(app, mqtt, policy, topics, batch)
        steps = [machine.send, machine.restart, machine.toggle_fix]
        for step in steps + machine.dice.sample(2 * steps, 6):
            step()
            machine.check()
    machine.states.require("flaky handled", "unavailable handled", "rejected dead")
    fate = "handled" if policy == "wait" else "dead"
    machine.states.require(f"fails {fate}", f"unfit {fate}", *(["failed batch"] if batch else []))


@pytest.mark.parametrize(("error", "dead"), [*((each, 4) for each in ERRORS), (Unavailable, 0)])
def test_dead_letter_comes_after_eight_calls_whatever_the_error(error, dead):
    app = Broker()
    calls = Counter()

    @app.on("d/+", on_failure="dead_letter")
    async def save(number: int):
        calls[number] += 1
        raise error

    with MqttBroker(app=app, allow_hook_errors=True) as mqtt:
        publish(mqtt, [(number, number) for number in range(4)])
        mqtt.clock.advance(1500)
        assert len(asyncio.run(app.queues.dead_letters(handler="save"))) == dead
    assert all(count == 8 if dead else count > 8 for count in calls.values())


@BOTH_FORMS
@run_async
async def test_thousands_of_waiting_topics_are_one_problem_with_few_retries(form):
    calls = Counter()
    handled = []
    broken = set(range(2000))
    clock = asyncio.get_running_loop().time
    async with application(form) as (broker, app):

        @app.on("d/+", on_failure="wait")
        async def save(number: int):
            calls[number] += 1
            if number in broken:
                raise KeyError("celcius")
            handled.append(number)

        await start_application(app)
        started_at = clock()
        for number in range(2001):
            await broker.publish(f"d/{number}", number)
        await until(
            lambda: "2000 topics wait: KeyError" in problems(broker) and calls.total() > 2030 and handled
        )
        assert len(problems(broker).splitlines()) == 1
        assert calls.total() - 2001 <= 20 * (clock() - started_at + 1)
        broken.clear()
        await until(lambda: len(handled) == 2001)


@BOTH_FORMS
@pytest.mark.parametrize("order_by", [None, "sender", False])
@run_async
async def test_command_in_the_problem_list_frees_the_topic(form, order_by, monkeypatch):
    def run(command):
        arguments = [sys.executable, "-m", "broker", *shlex.split(command), "--url", broker.http_address]
        environ = os.environ | {"PYBROKER_HTTP_TOKEN": TOKEN}
        return asyncio.to_thread(subprocess.run, arguments, env=environ, capture_output=True, text=True)

    monkeypatch.setattr("broker.app.remote.REPORT_SECONDS", 0.1)
    handled = []
    async with application(form, config=Config(http=Http(listen="127.0.0.1:0", token=TOKEN))) as (
        broker,
        app,
    ):

        @app.on("it's/+", on_failure="wait", order_by=order_by)
        async def save(number: int):
            handled.append(6 // number)

        await start_application(app)
        for number in range(3):
            await broker.publish("it's/a", number, qos=1, properties={"user_property": [("recall", "true")]})
        await until(lambda: "ZeroDivisionError" in problems(broker))
        command = re.search("`pybroker (.*)`", problems(broker))[1]
        assert "message 1 " in (await run(command)).stdout
        await until(lambda: handled == [6, 3] and "--reject" not in problems(broker))
        assert "holds message 1" in (await run(command)).stderr
        [letter] = await broker.queues.dead_letters(handler="save")
        assert letter.message.text == "0" and "ZeroDivisionError" in letter.error


@BOTH_FORMS
@pytest.mark.parametrize("overflow", ["reject", "drop_oldest"])
@run_async
async def test_overflow_decides_about_the_full_queue_of_a_waiting_topic(form, overflow):
    calls = []
    async with application(form, config=Config(queues=Queues(maximum_messages=5))) as (broker, app):

        @app.on("t", on_failure="wait", overflow=overflow)
        async def save(number: int):
            calls.append(number)
            return 1 / number

        await start_application(app)
        for number in range(5):
            await broker.publish("t", number, qos=1)
        await until(lambda: len(calls) > 1)
        if overflow == "reject":
            with pytest.raises(QuotaExceeded):
                await broker.publish("t", 5, qos=1)
            assert set(calls) == {0}
        else:
            await broker.publish("t", 5, qos=1)
            await until(lambda: 5 in calls)
        assert await broker.queues.dead_letters(handler="save") == []


@pytest.mark.parametrize("policy", ["wait", "dead_letter", "auto"])
@pytest.mark.parametrize(("error", "end"), [(Unavailable, "of the outage"), (Reject, "is a dead letter")])
def test_error_without_text_is_logged_without_a_colon(policy, error, end, caplog):
    app = Broker()

    @app.on("d/+", on_failure=policy)
    async def save():
        raise error

    with MqttBroker(app=app) as mqtt:
        publish(mqtt, [("a", 1)])
    assert any(line.endswith(end) for line in caplog.messages)
    assert not any(line.rstrip().endswith(":") for line in caplog.messages)


@pytest.mark.parametrize("options", [{"on_failure": "retry"}, {"on_failure": "wait", "attempts": 8}])
def test_invalid_policy_is_refused(options):
    with pytest.raises(ValueError, match="on_failure"):
        Router().on("t", **options)


def test_wait_logs_each_kind_of_error_with_a_remedy(caplog):
    router = Router()

    @router.on("d/+", on_failure="wait")
    def save(number: int):
        raise ERRORS[number]

    with MqttBroker(app=router, allow_hook_errors=True, timeout=30) as mqtt:
        publish(mqtt, enumerate([0, 1, 2, 0, "junk"]))

    records = [each for each in caplog.records if "until it succeeds" in each.getMessage()]
    assert {each.exc_info and each.exc_info[0] for each in records} == {*ERRORS[:3], None}
    assert all("--reject" in each.getMessage() and "on_failure" in each.getMessage() for each in records)
