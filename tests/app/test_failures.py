"""Outages, bad messages and hanging calls, with the default delays on the test kit's clock."""

import asyncio
import sqlite3
import ssl
import threading
import time
from collections import defaultdict
from types import SimpleNamespace
from urllib.error import HTTPError

import pytest

from broker import Broker, Message, Reject, RemoteBroker, Unavailable
from broker.testing import MqttBroker


@pytest.fixture(params=["embedded", "remote"])
def app(request):
    return Broker() if request.param == "embedded" else RemoteBroker("tcp://127.0.0.1:1")


@pytest.fixture
def mqtt(app):
    with MqttBroker(app=app, allow_hook_errors=True, timeout=30) as mqtt:
        yield mqtt


def errors(mqtt):
    async def read():
        [queue, *_] = await mqtt.broker.queues.list()
        return {each.message.text: each.error for each in await mqtt.broker.queues.dead_letters(queue.name)}

    mqtt.wait_for_handlers()
    return asyncio.run(read())


@pytest.mark.parametrize(
    ("error", "devices"),
    [
        (sqlite3.OperationalError, 1),
        (ssl.SSLCertVerificationError, 1),
        (ConnectionError, 20),
        (RuntimeError, 20),
    ],
)
def test_an_hour_without_the_database_ends_by_itself(app, mqtt, error, devices):
    stored = defaultdict(list)
    probes = []
    is_down = True

    @app.on("d/{device}")
    async def save(device: str, number: int):
        if device == "ignored":
            return
        if is_down:
            probes.append(device)
            raise error("the database is down")
        stored[device].append(number)

    for number in range(4):
        for device in (*range(devices), "ignored"):
            mqtt.publish(f"d/{device}", number, qos=1)
        mqtt.clock.advance(900)
    is_down = False
    mqtt.clock.advance(31)
    assert errors(mqtt) == {}
    assert list(stored.values()) == [[0, 1, 2, 3]] * devices
    assert 100 < len(probes) < devices + 150


@pytest.mark.parametrize(
    ("error", "attempts", "calls"),
    [(KeyError, None, 8), (RuntimeError, None, 8), (ConnectionError, 3, 3), (Reject, None, 1)],
)
def test_message_that_fails_alone_becomes_a_dead_letter_with_its_error(
    app, mqtt, error, attempts, calls, caplog
):
    caplog.set_level("CRITICAL", "broker")  # pytest-xdist cannot pass on a log with a surrogate
    seen = []

    @app.on("t", **({"attempts": attempts} if attempts else {}))
    async def save(text: str):
        seen.append(text)
        if text == "bad":
            raise error("no such\0\ud800\ndevice" + "!" * 70_000)

    mqtt.publish("t", "bad", qos=1)
    mqtt.publish("t", "good", qos=1)
    mqtt.clock.advance(92)
    text = errors(mqtt)["bad"]
    assert error.__name__ in text and "no such" in text and text.isprintable()
    checks = 2 if calls == 8 else 0  # the good message could have met the end of an outage
    assert seen == ["bad"] * calls + ["good"] + ["bad"] * checks


class ResponseError(Exception):
    def __init__(self, status):
        self.response = SimpleNamespace(status_code=status)


@pytest.mark.parametrize(
    ("error", "calls", "is_dead"),
    [
        (HTTPError("url", 503, "", {}, None), 8, False),
        (HTTPError("url", 404, "", {}, None), 8, True),
        (ResponseError(429), 8, False),
        (ResponseError(500), 8, True),
        (ExceptionGroup("", [Reject()]), 1, True),
        (ExceptionGroup("", [Reject(), ExceptionGroup("", [Unavailable(retry_after=300)])]), 1, False),
        (ExceptionGroup("", [Reject(), ConnectionError()]), 8, False),
    ],
)
def test_http_errors_and_task_groups_are_judged_by_their_contents(app, mqtt, error, calls, is_dead):
    seen = []

    @app.on("t")
    async def send(text: str):
        seen.append(text)
        raise error

    mqtt.publish("t", "reading", qos=1)
    mqtt.clock.advance(92)
    assert (bool(errors(mqtt)), len(seen)) == (is_dead, calls)


def test_error_that_only_a_whole_batch_has_is_logged_and_fails_the_test(caplog):
    app = Broker()
    outcomes = [Unavailable(retry_after=300)]

    @app.on("t", batch=10)
    def save(numbers: list[int]):
        if outcomes:
            raise outcomes.pop()
        if len(numbers) > 1:
            raise ValueError("too many rows")

    with pytest.raises(AssertionError, match="too many rows"), MqttBroker(app=app, timeout=30) as mqtt:
        for number in range(5):
            mqtt.publish("t", number, qos=1)
        mqtt.clock.advance(301)
        mqtt.wait_for_handlers()
    assert "too many rows" in caplog.text


def test_declared_outage_stops_every_call_for_its_delay(app, mqtt):
    seen = []

    @app.on("{name}", attempts=1)
    async def send(name: str):
        seen.append(name)
        if len(seen) < 3:
            raise Unavailable("too many requests", retry_after=300)

    mqtt.publish("a", qos=1)
    mqtt.wait_for_handlers()
    mqtt.publish("b", qos=1)
    for seconds, count in [(299, 1), (2, 2), (298, 2), (2, 4)]:
        mqtt.clock.advance(seconds)
        assert (errors(mqtt), len(seen)) == ({}, count)


def test_bad_messages_do_not_prolong_a_declared_outage(app, mqtt):
    outcomes = [Unavailable(retry_after=300), *[Reject()] * 5]

    @app.on("t")
    async def send():
        raise outcomes.pop(0)

    for number in range(5):
        mqtt.publish("t", number, qos=1)
    mqtt.clock.advance(301)
    assert len(errors(mqtt)) == 5


def test_bad_message_in_a_batch_costs_only_itself(app, mqtt):
    stored = []

    @app.on("t", batch=20)
    def save(numbers: list[int]):
        if 7 in numbers or 30 in numbers:
            raise sqlite3.IntegrityError if 7 in numbers else Reject
        stored.append(numbers)

    async def publish():
        await asyncio.gather(*(mqtt.broker.publish("t", "x" if each == 12 else each) for each in range(120)))

    asyncio.run(publish())
    mqtt.clock.advance(100)
    assert list(errors(mqtt)) == ["7", "x", "30"]
    assert [each for batch in stored for each in batch] == sorted(set(range(120)) - {7, 12, 30})
    assert max(map(len, stored)) == 20


@pytest.mark.parametrize("is_async", [False, True])
def test_time_limit_cancels_a_coroutine_and_never_doubles_a_thread(is_async):
    app = Broker()
    released = threading.Event()
    seen = []

    def block(text: str):
        seen.append(text)
        released.wait(60 if text == "hang" else 0)

    async def wait(text: str):
        seen.append(text)
        await asyncio.sleep(60 if text == "hang" else 0)

    app.on("t", timeout=0.3, attempts=2, concurrency=1)(wait if is_async else block)
    with MqttBroker(app=app, allow_hook_errors=True, timeout=30) as mqtt:
        mqtt.publish("t", "hang")
        mqtt.publish("t", "next")
        mqtt.clock.advance(10)
        assert "timeout" in errors(mqtt)["hang"]
    released.set()
    assert seen[: 2 + is_async] == ["hang"] * (1 + is_async) + ["next"]


def test_hanging_calls_are_reported_and_make_way(app, mqtt, caplog):
    released = threading.Event()
    seen = []

    @app.on("{name}")
    def save(name: str):
        seen.append(name)
        released.wait(60)

    for name in range(2):
        mqtt.publish(str(name))
    mqtt.wait_until(lambda: len(seen) == 1)
    with pytest.raises(AssertionError, match="still busy after 0 s: save"):
        mqtt.wait_for_handlers(within=0)
    mqtt.clock.advance(61)
    mqtt.wait_until(lambda: len(seen) == 2)
    released.set()
    assert "handler save has been busy with the message on '0'" in caplog.text


def test_expect_none_waits_for_a_slow_handler(app, mqtt):
    @app.on("t")
    def control():
        time.sleep(0.3)
        app.publish_blocking("cmd/1", qos=1)

    mqtt.publish("t")
    with pytest.raises(AssertionError, match="Expected no message"):
        mqtt.expect_none("cmd/1")


def test_loop_is_stopped(app, mqtt):
    @app.on("home/#")
    def remember(message: Message):
        app.publish_blocking("home/last", message.payload, qos=1)

    mqtt.publish("home/door", "open")
    assert "a loop" in errors(mqtt)["open"]


@pytest.mark.parametrize("form", ["generator", "async generator", "forgotten await"])
def test_decorator_cannot_hide_that_a_handler_has_not_run(app, mqtt, form):
    seen = []

    def generator(text):
        yield seen.append(text)

    async def async_generator(text):
        yield seen.append(text)

    async def coroutine(text):
        seen.append(text)

    inner = {"generator": generator, "async generator": async_generator, "forgotten await": coroutine}[form]

    @app.on("t", attempts=1)
    async def wrapper(text: str):
        return inner(text)

    mqtt.publish("t", "x", qos=1)
    if inner is coroutine:
        assert (errors(mqtt), seen) == ({}, ["x"])
    else:
        assert "cannot use yield" in errors(mqtt)["x"]
