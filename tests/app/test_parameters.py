"""A parameter that is named after the topic or the sender gets that value, and never the payload."""

from contextlib import nullcontext
from functools import wraps
from queue import SimpleQueue

import pytest
from pydantic import BaseModel

from broker import Broker, Message
from tests.app.support import application, device, start_application
from tests.support.peer import run_async
from tests.support.waiting import until


def open_door(door: str, user_name: str):
    return door, user_name


def everything(topic, payload, client_id, username: str | None = None):
    return topic, payload, client_id, username


def fixed_topic(payload, topic="out"):
    return topic, payload


def batch(topics: list[str], user_names: list[str], payloads: list[str]):
    return topics, user_names, payloads


@pytest.mark.parametrize("form", ["embedded", "remote"])
@pytest.mark.parametrize(
    ("function", "user_name", "expected"),
    [
        (open_door, "guest", ("front", "guest")),
        (open_door, None, ("front", None)),
        (everything, "guest", ("doors/front/open", b"admin", "phone", "guest")),
        (fixed_topic, "guest", ("out", b"admin")),
        (batch, "guest", (["doors/front/open"], ["guest"], ["admin"])),
    ],
)
@run_async
async def test_parameter_gets_the_true_value(form, function, user_name, expected):
    results = SimpleQueue()

    @wraps(function)
    def record(**arguments):
        results.put(function(**arguments))

    async with application(form) as (broker, app):
        app.on("doors/{door}/open", batch=10 if function is batch else None)(record)
        await start_application(app)
        async with device(broker, username=user_name, identifier="phone") as client:
            await client.publish("doors/front/open", "admin", qos=1)
        await until(lambda: not results.empty())
    assert results.get() == expected


@pytest.mark.parametrize(
    ("parameters", "advice"),
    [
        ("sender: str", "call it user_name or client_id"),
        ("user", "call it user_name or client_id"),
        ("client, message", "call it user_name or client_id"),
        ("topic: bytes", "write topic: str"),
        ("room_id: int", "call it room"),
        ("rooms: float", "call it room"),
        ("room_temperature: float", None),
        ("user: dict", None),
        ("topic: dict", None),
    ],
)
def test_parameter_that_only_seems_to_get_the_sender_or_a_level_is_refused(parameters, advice):
    names = {}
    exec(f"def handle({parameters}): ...", names)
    with pytest.raises(TypeError, match=advice) if advice else nullcontext():
        Broker().on("rooms/{room}")(names["handle"])


@pytest.mark.parametrize(
    ("topic", "parameter", "is_refused"),
    [
        ("x/{serial_number}", "serial: str", True),
        ("x/{serial_number}", "number: int", True),
        ("x/{serial_number}", "serialNumber", True),
        ("x/{device}", "dev", True),
        ("x/{device}", "devices", True),
        ("x/{device}", "deviceId", True),
        ("x/{device}", "device_key: str", True),
        ("x/{deviceid}", "device", True),
        ("x/{id}", "device_id", True),
        ("x/{node}/mode", "mode: str", False),
        ("x/{node}/code", "code: int", False),
        ("logs/{date}/raw", "data: bytes", False),
        ("x/{country}/visitors", "count: int", False),
        ("x/{item}/due", "time: int", False),
        ("x/{site}/state", "state: str", False),
        ("x/{station}/status", "status: str", False),
        ("x/{valve}", "value: float", False),
        ("x/{meter_id}", "order_id: int", False),
        ("x/{id}", "name: str", False),
        ("x/{device_name}", "device_id: int", False),
        ("x/{door}", "door: str, door_state: str", False),
        ("$SYS/broker/clients/connected", "clients: int", False),
        ("app/online", "users: int", False),
        ("app/subscribed", "topics: int", False),
    ],
)
def test_parameter_is_refused_only_if_it_shares_the_name_of_a_level(topic, parameter, is_refused):
    names = {}
    exec(f"def handle({parameter}): ...", names)
    with pytest.raises(TypeError, match="to get the topic level") if is_refused else nullcontext():
        Broker().on(topic)(names["handle"])


@pytest.mark.parametrize(
    ("parameters", "expected"),
    [
        ('payload: str = "{}"', "7"),
        ("payload: int = 0", 7),
        ("payload=None", b"7"),
        ('payload="ON"', "ON"),
        ('message: Message, payload="ON"', "ON"),
        ('limit: float = 30.0, payload: str = "{}"', "7"),
    ],
)
@run_async
async def test_payload_may_have_a_default(parameters, expected):
    names = {"values": [], "Message": Message}
    exec(f"async def handle({parameters}): values.append(payload)", names)
    async with Broker(listen=[]) as broker:
        broker.on("t")(names["handle"])
        await broker.publish("t", "7")
        await until(lambda: names["values"])
    assert names["values"] == [expected]


class Model(BaseModel):
    v: int


@pytest.mark.parametrize(
    ("annotation", "payload", "expected"),
    [
        (float, b"21.5\0", 21.5),
        (str, b"on\0\0", "on"),
        (Model, b'{"v":1}\0', Model(v=1)),
        (dict, b'{"v":1}\n\0', {"v": 1}),
        (dict, '{"v":1}'.encode("utf-16"), {"v": 1}),
        (int | None, b"null\0", None),
        (bytes, b"on\0", b"on\0"),
    ],
)
@run_async
async def test_terminator_of_a_c_string_is_ignored(annotation, payload, expected):
    values = []

    async def save(value: annotation):
        values.append(value)

    async with Broker(listen=[]) as broker:
        broker.on("t")(save)
        await broker.publish("t", payload)
        await until(lambda: values)
    assert values == [expected]
