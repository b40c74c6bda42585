"""Which messages share a call after a failure, and how long other topics wait, on the test kit's clock."""

import asyncio
import threading

import pytest

from broker import Broker, Reject, Unavailable
from broker.testing import MqttBroker


@pytest.fixture
def app():
    return Broker()


@pytest.fixture
def mqtt(app, caplog):
    caplog.set_level("WARNING", "broker")
    with MqttBroker(app=app, allow_hook_errors=True, timeout=30) as mqtt:
        yield mqtt


def publish(mqtt, topics):
    async def send():
        await asyncio.gather(*(mqtt.broker.publish(each, qos=1) for each in topics))

    asyncio.run(send())
    mqtt.wait_for_handlers()


class Database:
    """Refuses the topics that begin with "gone". While it has an *error*, only "cached" succeeds."""

    def __init__(self, app, batch=None):
        self.error = None
        self.calls = []
        self.stored = []

        async def one(name: str):
            await many([name])

        async def many(name: list[str]):
            self.calls.append(name)
            if self.error and set(name) != {"cached"}:
                raise self.error("down")
            if any(each.startswith("gone") for each in name):
                raise ConnectionRefusedError
            self.stored += name

        app.on("{name}", batch=batch, concurrency=1)(many if batch else one)


GONE = [f"gone{number}" for number in range(40)]


@pytest.mark.parametrize(
    ("error", "most_calls"), [(ConnectionRefusedError, 6), (Unavailable, 7), (RuntimeError, 25)]
)
def test_batches_are_full_after_an_outage(app, mqtt, error, most_calls):
    database = Database(app, batch=100)
    database.error = error
    publish(mqtt, map(str, range(400)))
    mqtt.clock.advance(300)
    assert len(database.calls) < 60
    database.calls.clear()
    database.error = None
    mqtt.clock.advance(31)
    assert sorted(map(int, database.stored)) == list(range(400))
    assert len(database.calls) <= most_calls


def test_topics_that_stay_unreachable_leave_the_batches_of_the_others(app, mqtt):
    database = Database(app, batch=100)
    publish(mqtt, [GONE[0], *map(str, range(90)), GONE[1]])
    mqtt.clock.advance(31)
    assert len(database.stored) == 90 and len(database.calls) < 50


@pytest.mark.parametrize("batch", [None, 100])
def test_topics_that_always_fail_do_not_delay_the_end_of_a_later_outage(app, mqtt, batch):
    database = Database(app, batch)
    publish(mqtt, GONE)
    mqtt.clock.advance(120)
    database.error = ConnectionRefusedError
    publish(mqtt, ["good"])
    mqtt.clock.advance(60)
    database.error = None
    mqtt.clock.advance(31)
    assert database.stored == ["good"]


def test_successes_find_the_healthy_topic_among_those_that_failed_with_it(app, mqtt):
    database = Database(app)
    database.error = ConnectionRefusedError
    publish(mqtt, [*GONE[:20], "good", *GONE[20:]])
    mqtt.clock.advance(60)
    database.error = None
    for _ in range(41):
        publish(mqtt, ["other"])
        mqtt.clock.advance(1)
    assert "good" in database.stored


def test_outage_is_only_probed_while_a_topic_without_the_dependency_succeeds(app, mqtt):
    database = Database(app)
    database.error = ConnectionRefusedError
    publish(mqtt, map(str, range(100)))
    mqtt.clock.advance(60)
    database.calls.clear()
    for _ in range(10):
        publish(mqtt, ["cached"] * 20)
        mqtt.clock.advance(1)
    assert len(database.calls) - len(database.stored) <= 15


@pytest.mark.parametrize("error", [Reject, ValueError])
def test_flood_of_bad_values_takes_turns_and_fails_no_other_batch(app, mqtt, error):
    calls = []

    @app.on("{name}", batch=100, concurrency=1, attempts=1)
    async def save(name: list[str]):
        calls.append(set(name))
        if len(calls) % 20 == 0:
            await asyncio.to_thread(mqtt.publish, "late", qos=1)
        if "bad" in name:
            raise error

    publish(mqtt, ["first", *["bad"] * 150])
    assert calls.index({"first"}) <= 2 and calls.count({"bad"}) >= 150
    assert all({"late"} in calls[start : start + 10] for start in range(20, 141, 20))


@pytest.mark.parametrize(
    ("options", "effect"),
    [
        ({"concurrency": 1}, "all topics wait, because no other call can start (concurrency=1); set a limit"),
        ({"concurrency": 2, "timeout": 600}, "that topic waits; its timeout is 600 s"),
    ],
)
def test_hanging_call_is_reported_truly_and_without_advice_to_delete(app, mqtt, options, effect, caplog):
    started = threading.Event()
    released = threading.Event()

    @app.on("{name}", batch=10, **options)
    def save(name: list[str]):
        started.set()
        released.wait(60)

    mqtt.publish("a", qos=1)
    mqtt.wait_until(started.is_set)
    for _ in range(2):
        mqtt.clock.advance(61)
    released.set()
    assert effect in caplog.text
    assert "A worker is attached" in caplog.text and "delete" not in caplog.text
