"""Routers, middleware, the context of a message, and mistakes in a definition."""

import asyncio
import threading
from contextlib import nullcontext
from contextvars import ContextVar
from datetime import UTC, datetime
from functools import partial
from typing import Annotated

import pytest
from fastapi import Depends

from broker import Broker, BrokerError, Message, RemoteBroker, Router, Unavailable
from broker.testing import MqttBroker
from tests.app.support import ANY_PORT, application, device, start_application
from tests.support.peer import run_async
from tests.support.waiting import until

FORMS = pytest.mark.parametrize("form", ["embedded", "remote"])


@run_async
async def test_middleware_surrounds_logins_and_the_handlers_of_routers_in_their_thread():
    broker = Broker(listen=ANY_PORT)
    router = Router()
    broker.include(router)
    broker.login(lambda user_name: True)
    local = threading.local()
    events = []

    @router.on("t")
    def save():
        events.append(local.topic)

    @router.middleware
    def inner(call):
        local.topic = call.messages[0].topic
        yield
        events.append("inner")

    @broker.middleware
    def outer(call):
        yield
        events.append(call.client.user_name if call.kind == "login" else call.name)

    async with broker, device(broker, username="ann") as client:
        await client.publish("t", qos=1)
    assert events == ["ann", "t", "inner", "save"]


@FORMS
@run_async
async def test_message_has_its_true_sender_and_a_context_of_its_own(form):
    user = ContextVar("user", default=None)
    seen = []
    async with application(form) as (broker, app):

        @app.on("t")
        async def save(message: Message):
            seen.append((message.client_id, message.user_name, user.get(), len(message.id)))
            assert abs((datetime.now(UTC) - message.received_at).total_seconds()) < 60
            user.set(message.user_name)

        await start_application(app)
        async with device(broker, identifier="pump", username="ann b") as client:
            await client.publish("t", qos=1)
        await broker.publish("t", properties={"user_property": {"$stamp": "x 1  eve", "sender-user": "eve"}})
        await until(lambda: len(seen) == 2)
    assert seen == [("pump", "ann b", None, 24), ("", None, None, 24)]


@FORMS
@run_async
async def test_events_of_one_client_are_ordered(form):
    seen = []
    async with application(form) as (broker, app):

        @app.on("$SYS/clients/pump/{state}")
        async def track(state: str):
            await asyncio.sleep(0.05 if state == "offline" else 0)
            seen.append(state)

        await start_application(app)
        for _ in range(3):
            async with device(broker, identifier="pump"):
                pass
        await until(lambda: len(seen) == 6)
    assert seen == ["online", "offline"] * 3


@FORMS
@run_async
async def test_answer_to_the_programs_own_request_is_reported(form, caplog):
    async with application(form) as (_, app):
        app.on("dev/#", name="record")(lambda: True)
        await start_application(app)
        assert not caplog.text
        await app.request("dev/absent/cmd", "on", timeout=30)
        with pytest.raises(BrokerError, match="would block the event loop"):
            app.publish_blocking("t")
    assert "handler record answers this program's own request" in caplog.text


def by_default(data: int, database=Depends(dict)): ...  # noqa: B008
def by_annotation(database: Annotated[dict, Depends(dict)]): ...
def single(data: int): ...


@pytest.mark.parametrize(
    ("function", "options", "text"),
    [
        (by_default, {}, "database of by_default uses Depends"),
        (by_annotation, {}, "injects no dependencies"),
        (single, {"batch": 10}, "annotate data as list"),
        (single, {"batch": 1001}, "at most 1000"),
        (single, {"order_by": "rest"}, r"single levels of the topic \(device\)"),
        (single, {"batch_wait": -1}, "0 or more seconds"),
        (single, {"timeout": 0}, "positive number"),
        (single, {"overflow": "drop"}, "drop_oldest"),
    ],
)
def test_mistake_is_refused_at_the_definition(function, options, text):
    with pytest.raises((TypeError, ValueError), match=text):
        Router().on("{device}/{rest:path}", **options)(function)


@pytest.mark.parametrize("form", ["embedded", "remote"])
def test_excluded_router_leaves_its_backlog_to_its_successor(form):
    app = Broker() if form == "embedded" else RemoteBroker("tcp://127.0.0.1:1")
    old, new = Router(), Router()
    seen = []

    @old.on("d/{device}", name="save")
    def fail(number: int):
        raise Unavailable

    @new.on("d/{device}", name="save")
    def save(number: int):
        seen.append(number)

    app.include(old)
    with MqttBroker(app=app, timeout=30) as mqtt:
        mqtt.publish("d/1", 1, qos=1)
        mqtt.wait_for_handlers()
        app.exclude(old)
        with pytest.raises(ValueError, match="not included"):
            app.exclude(old)
        app.include(new)
        mqtt.publish("d/1", 2, qos=1)
        mqtt.wait_for_handlers()
    assert seen == [1, 2]


@FORMS
@run_async
async def test_handler_gets_what_was_published_and_a_relay_passes_on_nothing_else(form, tmp_path):
    own = [("timestamp", "2026-01-01T00:00:00Z"), ("offset", "+1"), ("sender", "x"), ("sender-retain", "x")]
    seen = []
    async with application(form, store=tmp_path / "db") as (broker, app), broker.subscribe("out") as relayed:

        @app.on("in")
        async def relay(message: Message):
            seen.append(dict(message.properties["user_property"]))
            await app.publish("out", qos=message.qos, retain=message.retain, properties=message.properties)

        await start_application(app)
        for qos, retain, pairs in [(0, True, own), (1, False, own), (2, True, [])]:
            properties = {"content_type": "text/plain"} | ({"user_property": pairs} if pairs else {})
            await broker.publish("in", "x", qos=qos, retain=retain, properties=properties)
            message = await asyncio.wait_for(anext(relayed), 30)
            assert (message.qos, message.retain, message.properties) == (qos, retain, properties)
    assert seen[0].items() >= set(own)
    assert seen[2]["offset"] == "3" and seen[2]["timestamp"].isdecimal()


@FORMS
@pytest.mark.parametrize(("order_by", "passing"), [("sender", [100]), (False, list(range(1, 101)))])
def test_order_is_kept_by_sender_or_not_at_all(form, order_by, passing):
    app = Broker() if form == "embedded" else RemoteBroker("tcp://127.0.0.1:1")
    missing = {0}
    seen = []

    @app.on("requests", order_by=order_by)
    async def answer(number: int):
        if number in missing:
            raise KeyError(number)
        seen.append(number)

    with MqttBroker(app=app, allow_hook_errors=True, timeout=30) as mqtt:
        for number in range(101):
            mqtt.publish("requests", number, client_id=f"client{number // 100}")
        mqtt.wait_for_handlers()
        assert sorted(seen) == passing
        missing.clear()
        mqtt.clock.advance(31)
        mqtt.wait_for_handlers()
    assert seen[len(passing) :] == sorted(set(range(101)).difference(passing))


@pytest.mark.parametrize(
    ("function", "advice"),
    [
        (lambda device: None, "call it device_id"),
        (lambda devcie_id: None, "call it device_id"),
        (lambda device_id, device: None, ""),
        (lambda data: None, ""),
    ],
)
def test_parameter_that_nearly_names_a_level_is_refused(function, advice):
    with pytest.raises(TypeError, match=advice) if advice else nullcontext():
        Router().on("p/{device_id}/ping")(function)


@run_async
async def test_batch_waits_as_long_as_it_is_told_but_not_beyond_a_stop():
    broker = Broker(listen=[])
    batches = []

    @broker.on("t", batch=3, batch_wait=600)
    async def save(numbers: list[int]):
        batches.append(numbers)

    async with broker:
        for number in range(4):
            await broker.publish("t", number)
            await asyncio.sleep(0.07)
    assert batches == [[0, 1, 2], [3]]


@pytest.mark.parametrize(
    ("parameters", "bound", "is_refused"),
    [
        ("message, limit: float = 30.0", {}, True),
        ("table: str = 'readings'", {}, True),
        ("value: int = 0", {}, True),
        ("value: float | None = None", {}, False),
        ("text: str = ''", {}, False),
        ("data: bytes = b''", {}, False),
        ("oven: int = 1", {}, False),
        ("message, limit=30.0", {}, False),
        ("value: float, limit: float = 30.0", {}, False),
        ("message, limit: float = 30.0", {"limit": 40.0}, False),
    ],
)
def test_default_that_the_payload_would_replace_is_refused(parameters, bound, is_refused):
    names = {}
    exec(f"def alarm({parameters}): ...", names)
    with pytest.raises(TypeError, match="its default would never be used") if is_refused else nullcontext():
        Router().on("ovens/{oven}")(partial(names["alarm"], **bound))
