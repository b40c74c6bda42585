"""Each message that holds up a handler is in the problem list, with a command that ends the wait."""

import asyncio
import re
import shlex
import threading

import pytest

from broker import Broker, RemoteBroker, Unavailable
from broker.cli.main import main
from broker.testing import MqttBroker
from tests.app.support import problems

BOTH_FORMS = pytest.mark.parametrize("app", ["embedded", "remote"], indirect=True)


@pytest.fixture
def app(request):
    return RemoteBroker("tcp://127.0.0.1:1") if getattr(request, "param", "") == "remote" else Broker()


@pytest.fixture
def mqtt(app):
    settings = {"http": {"listen": "127.0.0.1:0"}}
    with MqttBroker(app=app, settings=settings, allow_hook_errors=True, timeout=30) as mqtt:
        yield mqtt


def ctl(mqtt, command):
    assert main(["ctl", "--url", mqtt.broker.http_address, *shlex.split(command)]) == 0


def errors(mqtt):
    letters = asyncio.run(mqtt.broker.queues.dead_letters(handler="save"))
    return {each.message.json(): each.error for each in letters}


def find_command(mqtt):
    mqtt.wait_until(lambda: "--reject" in problems(mqtt.broker))
    assert "the message on 'd/a'" in problems(mqtt.broker)
    return re.search("`pybroker ctl ([^`]*--reject[^`]*)`", problems(mqtt.broker))[1]


@BOTH_FORMS
@pytest.mark.parametrize(
    ("error", "options"),
    [
        (KeyError("broken"), {}),
        (KeyError("broken"), {"attempts": 100}),
        (KeyError("broken"), {"batch": 10}),
        (TimeoutError("broken"), {}),
        (ConnectionError("broken"), {}),
        (Unavailable("broken", stops_all=False), {"on_failure": "dead_letter"}),
    ],
    ids=repr,
)
def test_command_in_the_problem_list_ends_the_wait(app, mqtt, error, options):
    handled = []

    async def one(number: int):
        await many([number])

    async def many(numbers: list[int]):
        if 0 in numbers:
            raise error
        handled.extend(numbers)

    app.on("d/+", name="save", **options)(many if "batch" in options else one)
    mqtt.publish("d/a", 0, qos=1)
    mqtt.publish("d/a", 1, qos=1)
    mqtt.clock.advance(35)
    command = find_command(mqtt)
    assert type(error).__name__ in problems(mqtt.broker) and not handled
    ctl(mqtt, command)
    mqtt.wait_until(lambda: handled == [1] and errors(mqtt))
    assert "broken" in errors(mqtt)[0]
    assert "--reject" not in problems(mqtt.broker)


def test_message_behind_the_failing_one_is_not_rejected(app, mqtt, capsys):
    @app.on("d/+")
    async def save(number: int):
        return 1 / number

    for number in range(2):
        mqtt.publish("d/a", number, qos=1)
    assert main(["ctl", "--url", mqtt.broker.http_address, "dead", "save", "--reject", "2"]) == 1
    assert "it waits behind message 1" in capsys.readouterr().err
    mqtt.clock.advance(95)
    assert errors(mqtt).keys() == {0}


@BOTH_FORMS
def test_message_is_rejected_at_once_during_a_long_pause(app, mqtt):
    @app.on("d/+")
    async def save(number: int):
        raise Unavailable("maintenance", retry_after=3600)

    mqtt.publish("d/a", 0, qos=1)
    mqtt.clock.advance(10)
    ctl(mqtt, find_command(mqtt))
    mqtt.wait_until(lambda: errors(mqtt) == {0: "Unavailable: maintenance"})


@BOTH_FORMS
@pytest.mark.parametrize("is_plain", [False, True])
def test_hanging_call_is_rejected(app, mqtt, is_plain):
    handled = []
    has_begun = threading.Event()
    may_end = threading.Event()

    def block(number: int):
        has_begun.set()
        if not number:
            may_end.wait(60)
        handled.append(number)

    async def hang(number: int):
        has_begun.set()
        if not number:
            await asyncio.Future()
        handled.append(number)

    app.on("d/+", name="save")(block if is_plain else hang)
    try:
        for number in range(2):
            asyncio.run(mqtt.broker.publish("d/a", number, qos=1))
        assert has_begun.wait(30)
        mqtt.clock.advance(61)
        ctl(mqtt, find_command(mqtt))
        mqtt.wait_until(lambda: handled == [1] and errors(mqtt))
        assert errors(mqtt) == {0: "rejected by an operator"}
    finally:
        may_end.set()


@BOTH_FORMS
@pytest.mark.parametrize("policy", ["auto", "wait", "dead_letter"])
def test_reject_all_gives_up_what_fails_again_except_on_a_dependency(app, mqtt, policy):
    handled = []

    @app.on("d/{device}", on_failure=policy)
    async def save(device: str, number: int):
        if device == "offline":
            raise ConnectionError
        if number < 0:
            raise KeyError(number)
        handled.append(number)

    for device, payload in [("a", -1), ("a", -2), ("a", 1), ("b", -3), ("b", '"text"'), ("offline", 2)]:
        mqtt.publish(f"d/{device}", payload, qos=1)
    mqtt.clock.advance(2)
    ctl(mqtt, "dead save --reject all")
    mqtt.wait_until(lambda: len(errors(mqtt)) == 4)
    mqtt.wait_for_handlers()
    assert handled == [1]
    assert errors(mqtt).keys() == {-1, -2, -3, "text"}
    assert errors(mqtt)[-2] == "KeyError: -2"

    mqtt.publish("d/a", -4, qos=1)  # a later message gets its retries
    assert -4 not in errors(mqtt)
