"""Whether a failure is the message's or the handler's, with the default delays on the test kit's clock."""

import asyncio
import json
import sqlite3
from collections import defaultdict

import pytest

from broker import Broker, Capacity, Config, Queues, RemoteBroker, Router, Unavailable
from broker.runtime.backoff import Backoff
from broker.testing import MqttBroker
from tests.app.support import application, problems, start_application
from tests.support.peer import run_async
from tests.support.waiting import until


@pytest.fixture
def app(request):
    return RemoteBroker("tcp://127.0.0.1:1") if getattr(request, "param", "") == "remote" else Broker()


@pytest.fixture
def mqtt(app, caplog):
    caplog.set_level("WARNING", "broker")
    with MqttBroker(app=app, allow_hook_errors=True, timeout=30) as mqtt:
        yield mqtt


def publish(mqtt, messages):
    async def send():
        await asyncio.gather(*(mqtt.broker.publish(f"d/{name}", json=each) for name, each in messages))

    asyncio.run(send())
    mqtt.wait_for_handlers()


def dead_letters(mqtt):
    async def read():
        [queue, *_] = await mqtt.broker.queues.list()
        return await mqtt.broker.queues.dead_letters(queue.name, limit=1000)

    mqtt.wait_for_handlers()
    return [each.message.json() for each in asyncio.run(read())]


def deploy(app, stored, mistake=None):
    def save(device: str, reading: dict):
        if mistake:
            raise mistake("celcius")
        stored[device].append(reading["n"])

    def take_list(reading: list): ...

    router = Router()
    router.on("d/{device}", name="save")(take_list if mistake == "model" else save)
    app.include(router)
    return router


@pytest.mark.parametrize("app", ["embedded", "remote"], indirect=True)
@pytest.mark.parametrize("mistake", [NameError, TimeoutError])
def test_bad_deploy_is_reported_and_costs_no_message(app, mqtt, mistake):
    stored = defaultdict(list)
    good = deploy(app, stored)
    publish(mqtt, [(device, {"n": 0}) for device in "abcd"])
    app.exclude(good)
    bad = deploy(app, stored, mistake)
    for number in (1, 2):
        for device in "abcd":
            publish(mqtt, [(device, {"n": number})])
            mqtt.clock.advance(2)
        assert "handler save fails on several topics and succeeds on none" in problems(mqtt.broker)
        mqtt.clock.advance(200)
    app.exclude(bad)
    deploy(app, stored)
    assert dead_letters(mqtt) == []
    assert stored == {device: [0, 1, 2] for device in "abcd"}
    assert "fails" not in problems(mqtt.broker)


@pytest.mark.parametrize("app", ["embedded", "remote"], indirect=True)
@pytest.mark.parametrize("mistake", [AttributeError, "model"])
def test_deploy_that_fails_as_bad_data_does_makes_dead_letters_for_a_retry(app, mqtt, mistake):
    stored = defaultdict(list)
    bad = deploy(app, stored, mistake)
    publish(mqtt, [(device, {"n": number}) for number in range(20) for device in "abcd"])
    mqtt.clock.advance(14 * 60)
    assert dead_letters(mqtt) == [] or mistake == "model"  # it could still be an outage
    mqtt.clock.advance(8 * 60)
    assert len(dead_letters(mqtt)) == 80
    app.exclude(bad)
    deploy(app, stored)
    assert asyncio.run(mqtt.broker.queues.retry_dead_letters(handler="save")) == 80
    mqtt.wait_for_handlers()
    assert stored == {device: list(range(20)) for device in "abcd"}


class InvalidOrder(Exception):
    pass


@pytest.mark.parametrize("form", ["embedded", "remote"])
@pytest.mark.parametrize("error", ["unfit", KeyError, InvalidOrder])
@pytest.mark.parametrize(
    ("count", "size"),  # each is more than a worker can hold
    [(45, 2 << 20), pytest.param(10_500, 0, marks=pytest.mark.full)],
)
@run_async
async def test_bad_messages_on_separate_topics_do_not_stop_the_good_ones(
    monkeypatch, form, error, count, size
):
    monkeypatch.setattr("broker.app.schedule.RETRY_DELAYS", Backoff(0.001, 0.002))
    handled = []
    async with application(form, config=Config(capacity=Capacity(grace_time=0))) as (broker, app):

        @app.on("d/{name}")
        async def order(name: str, body: dict):
            if "total" not in body:
                raise error
            handled.append(name)

        await start_application(app)
        bad = json.dumps([] if error == "unfit" else {}).ljust(size)
        await broker.publish("d/first", json={"total": 1}, qos=1)
        await until(lambda: handled)
        for number in range(count):
            await broker.publish(f"d/{number}", bad, qos=1)
        await broker.publish("d/last", json={"total": 1}, qos=1)
        await until(lambda: handled == ["first", "last"])


@pytest.mark.parametrize("overflow", ["keep_jobs", "reject"])
@pytest.mark.parametrize("bad", ["text", {}])
def test_dead_letters_use_all_their_room_and_then_stop_no_good_message(overflow, bad, caplog):
    app = Broker()
    config = Config(queues=Queues(maximum_messages=100, overflow=overflow))
    stored = defaultdict(list)
    deploy(app, stored)
    with MqttBroker(config, app=app, allow_hook_errors=True, timeout=30) as mqtt:
        for number in range(5):
            publish(mqtt, [("a", bad)] * 50 + [("a", {"n": number})])
            mqtt.clock.advance(95)
            kept = len(dead_letters(mqtt))
            assert stored["a"] == list(range(number + 1))
            assert kept >= min(100, 50 * (number + 1))
            assert kept + mqtt.broker.stats.drops == 50 * (number + 1)
    assert "[queue_trimmed" in caplog.text


@pytest.mark.parametrize("app", ["embedded", "remote"], indirect=True)
@pytest.mark.parametrize("others_work", [False, True])
def test_topic_with_only_bad_data_waits_once_and_then_keeps_up(app, mqtt, others_work):
    deploy(app, defaultdict(list))
    for _ in range(8 if others_work else 50):
        publish(mqtt, [("broken", {})] + [("healthy", {"n": 0})] * others_work)
        mqtt.clock.advance(20)
    count = len(dead_letters(mqtt))
    assert count == (8 if others_work else 50)
    publish(mqtt, [("broken", {})] * 5)
    assert len(dead_letters(mqtt)) == count + 5


@pytest.mark.parametrize("error", [KeyError, InvalidOrder])
def test_bad_messages_on_many_topics_delay_the_good_ones_by_one_series_of_retries(app, mqtt, error):
    handled = []

    @app.on("d/{device}")
    async def save(is_good: bool):
        if not is_good:
            raise error
        handled.append(is_good)

    publish(mqtt, [("first", True)] + [(device, each) for each in (False, True) for device in range(200)])
    mqtt.clock.advance(130)
    assert (len(handled), dead_letters(mqtt)) == (201, [False] * 200)


def test_outage_that_ends_while_later_messages_are_tried_makes_no_dead_letter(app, mqtt):
    handled = []
    is_down = True

    @app.on("d/+")
    async def save(number: int):
        nonlocal is_down
        is_down &= number != 20
        if is_down:
            raise json.JSONDecodeError("Expecting value", "<html>", 0)
        handled.append(number)

    publish(mqtt, [("a", number) for number in range(50)])
    mqtt.clock.advance(95)
    assert (dead_letters(mqtt), handled) == ([], [20, *range(50)])


@pytest.mark.parametrize(("devices", "stagger"), [(1, 0), (4, 0), (4, 3)])
def test_device_with_one_bad_reading_in_ten_is_current_within_three_minutes(app, mqtt, devices, stagger):
    stored = defaultdict(list)
    expected = defaultdict(list)
    deploy(app, stored)
    for second in range(220):
        for device in range(devices):
            is_bad = (second + stagger * device) % 10 == 0
            mqtt.publish(f"d/{device}", json={} if is_bad else {"n": second})
            expected[str(device)] += [] if is_bad else [second]
        mqtt.clock.advance(1)
        if second >= 180:
            mqtt.wait_for_handlers()
            assert stored == expected
    assert dead_letters(mqtt) == [{}] * 22 * devices


@pytest.mark.parametrize(("bad", "seconds"), [({}, 92), ("text", 0)])
def test_bad_messages_on_two_topics_are_dead_letters(app, mqtt, bad, seconds):
    deploy(app, defaultdict(list))
    publish(mqtt, [("a", bad), ("b", bad)])
    mqtt.clock.advance(seconds)
    assert dead_letters(mqtt) == [bad, bad]


@pytest.mark.parametrize(
    ("devices", "working", "batch"), [("ab", "", 1), ("ab", "", 9), ("ab", "x", 1), ("abcde", "xy", 9)]
)
def test_unrecognized_error_on_most_topics_is_an_outage(app, mqtt, devices, working, batch):
    stored = defaultdict(list)
    down = set(devices)

    @app.on("d/{device}", batch=batch)
    async def save(device: list[str], numbers: list[int]):
        if down.intersection(device):
            raise RuntimeError("the API answers 500")
        for name, number in zip(device, numbers, strict=True):
            stored[name].append(number)

    for number in range(12):
        publish(mqtt, [(device, number) for device in devices + working])
        mqtt.clock.advance(20)
    assert "keeps its messages" in problems(mqtt.broker)
    down.clear()
    mqtt.clock.advance(31)
    assert dead_letters(mqtt) == []
    assert stored == {device: list(range(12)) for device in devices + working}


@pytest.mark.parametrize(
    ("steps", "dead"),
    [  # Each step takes 20 seconds. A capital letter is a bad message of that device.
        pytest.param("A - - - - B - - - -", 2, id="one after the other"),
        pytest.param("AB xy xy xy xy xy xy", 2, id="as many topics work"),
        pytest.param("ABab - - - - - -", 2, id="later messages work"),
        pytest.param("ABCDEFabcdefx x x x x x x x", 6, id="later messages and a heartbeat work"),
        pytest.param("Aa - - - - BC ABC ABC", 1, id="outage with the error of an earlier bad message"),
    ],
)
def test_unrecognized_error_makes_dead_letters_only_of_bad_messages(app, mqtt, steps, dead):
    @app.on("d/+")
    async def save(is_bad: bool):
        if is_bad:
            raise RuntimeError

    for step in steps.split():
        publish(mqtt, [(each.lower(), each.isupper()) for each in step.strip("-")])
        mqtt.clock.advance(20)
    assert dead_letters(mqtt) == [True] * dead


@pytest.mark.parametrize("bad", [{}, "text"])
def test_bad_messages_on_many_topics_are_dead_letters_while_another_works(app, mqtt, bad):
    deploy(app, defaultdict(list))
    publish(mqtt, [(device, bad) for device in "abcdef"])
    for _ in range(26):
        publish(mqtt, [("fine", {"n": 0})])
        mqtt.clock.advance(5)
    assert dead_letters(mqtt) == [bad] * 6


@pytest.mark.parametrize("others_work", [False, True])
def test_dead_letter_leaves_its_topic_some_retries(app, mqtt, others_work):
    stored = []
    flaky = list(range(0, 200, 10)) * 2

    @app.on("d/{device}")
    async def save(device: str, number: int):
        if device == "a":
            if number < 0 or (number in flaky and not flaky.remove(number)):
                raise RuntimeError("the API has answered 422 or 504")
            stored.append(number)

    publish(mqtt, [("a", -1)])
    publish(mqtt, [("b", 0)] * others_work + [("a", number) for number in range(200)])
    mqtt.clock.advance(120)
    assert (dead_letters(mqtt), stored) == ([-1], list(range(200)))


def test_different_errors_of_a_topic_share_one_long_series_of_retries(app, mqtt):
    @app.on("d/+")
    async def save(reading: dict):
        return 1 / float(reading["n"])

    bad = [{"n": 0}, {"n": None}, {}, {"n": "err"}]
    publish(mqtt, [("a", reading) for each in bad for reading in (each, {"n": 1})])
    mqtt.clock.advance(95)
    assert dead_letters(mqtt) == bad


@pytest.mark.parametrize("others_work", [False, True])
def test_timeout_is_an_outage_unless_other_messages_succeed(app, mqtt, others_work):
    @app.on("d/{device}")
    async def save(device: str):
        if device == "slow":
            raise TimeoutError

    publish(mqtt, [("slow", 1)])
    for _ in range(20):
        publish(mqtt, [("quick", 2)] * others_work)
        mqtt.clock.advance(15)
    assert dead_letters(mqtt) == [1] * others_work


@pytest.mark.parametrize("topics", [1, 3])
@pytest.mark.parametrize("error", [TimeoutError, sqlite3.OperationalError, Unavailable])
def test_batch_that_is_too_slow_shrinks(app, mqtt, error, topics):
    batches = []
    failures = [Unavailable(retry_after=300)]  # lets a backlog form

    @app.on("d/{device}", batch=100, concurrency=1)
    async def save(numbers: list[int]):
        if failures:
            raise failures.pop()
        if len(numbers) > 40:
            raise error("canceling statement due to statement timeout")
        batches.append(numbers)

    publish(mqtt, [(number % topics, number) for number in range(400)])
    mqtt.clock.advance(310)
    mqtt.wait_for_handlers()
    assert sorted(each for batch in batches for each in batch) == list(range(400))
    assert len(batches) < 40
