"""Middleware awaits, skips, and sees the outcome that the broker records."""

import asyncio
import threading
from contextlib import contextmanager

import aiomqtt
import pytest

from broker import Broker, Router, Unavailable
from broker.testing import MqttBroker
from tests.app.support import ANY_PORT, device
from tests.support.peer import run_async


@pytest.mark.parametrize("is_async_handler", [False, True])
@pytest.mark.parametrize("is_async", [False, True])
def test_middleware_sees_each_outcome_and_can_skip(is_async, is_async_handler):
    router = Router()
    released = threading.Event()
    outcomes = {}
    seen = []

    @contextmanager
    def observe(text):
        try:
            yield
            outcomes[text] = None
        except Exception as error:
            outcomes[text] = ValueError if isinstance(error, ValueError) else type(error)
            raise

    def plain(call):
        if not (text := call.messages[0].text).startswith("-"):
            with observe(text):
                yield

    async def awaiting(call):
        await asyncio.sleep(0)
        if not (text := call.messages[0].text).startswith("-"):
            with observe(text):
                yield

    def block(number: int):
        seen.append(1 / number)
        released.wait(60 * (number == 2))

    async def wait(number: int):
        seen.append(1 / number)
        await asyncio.sleep(60 * (number == 2))

    router.middleware(awaiting if is_async else plain)
    router.on("t", name="save", attempts=1, timeout=30)(wait if is_async_handler else block)
    with MqttBroker(app=router, allow_hook_errors=True, timeout=30) as mqtt:
        for payload in ("-1", "-x", "1", "0", "x", "2"):
            mqtt.publish("t", payload)
        mqtt.wait_until(lambda: seen == [1, 0.5])
        mqtt.clock.advance(31)
        mqtt.wait_for_handlers()
        released.set()
        mqtt.wait_until(lambda: "2" in outcomes)
        letters = asyncio.run(mqtt.broker.queues.dead_letters("save"))
    assert outcomes == {"1": None, "0": ZeroDivisionError, "x": ValueError, "2": TimeoutError}
    assert [each.message.text for each in letters] == ["0", "x", "2"]


@pytest.mark.parametrize("replacement", [None, Unavailable])
def test_middleware_that_catches_everything_leaves_an_unfit_payload_a_dead_letter(replacement):
    router = Router()

    @router.on("t")
    def save(number: int): ...

    @router.middleware
    def catch(call):
        try:
            yield
        except Exception:
            if replacement:
                raise replacement from None

    with MqttBroker(app=router, allow_hook_errors=True, timeout=30) as mqtt:
        mqtt.publish("t", "x")
        mqtt.wait_for_handlers()
        assert len(asyncio.run(mqtt.broker.queues.dead_letters("save"))) == 1


def test_stop_iteration_in_middleware_is_no_skip():
    router = Router()
    router.on("t")(lambda: None)

    @router.middleware
    def find(call):
        next(iter([]))
        yield

    with pytest.raises(AssertionError, match="StopIteration"), MqttBroker(app=router, timeout=30) as mqtt:
        mqtt.publish("t")
        mqtt.wait_for_handlers()


@run_async
async def test_skipped_login_is_refused():
    broker = Broker(listen=ANY_PORT)
    broker.login(lambda user_name: True)

    @broker.middleware
    async def only_ann(call):
        if call.client.user_name == "ann":
            yield

    async with broker, device(broker, username="ann"):
        with pytest.raises(aiomqtt.MqttCodeError):
            async with device(broker, username="eve"):
                pass
