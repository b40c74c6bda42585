"""Topic levels and payloads are converted by annotation, and mistakes name their field."""

import json
import re
import subprocess
import sys
from dataclasses import dataclass, field
from datetime import UTC, datetime
from decimal import Decimal
from enum import Enum
from pathlib import Path
from typing import Annotated, Any, Generic, Literal, NotRequired, TypedDict, TypeVar

import pydantic
import pytest
import typing_extensions

from broker import Broker, Message
from tests.support.peer import run_async
from tests.support.tools import require_tool
from tests.support.waiting import until


class Mode(Enum):
    HEAT = "heat"
    OFF = 0


@dataclass
class Reading:
    value: float
    unit: str | None = None
    parts: "list[Reading]" = field(default_factory=list)

    def __post_init__(self):
        if self.value < -273:
            raise ValueError("too cold")


class Model(pydantic.BaseModel):
    value: float
    tags: list[int] = []


class Fields(TypedDict):
    on: bool
    level: NotRequired[int]


T = TypeVar("T")


@dataclass
class Page(Generic[T]):
    items: list[T]


@pydantic.dataclasses.dataclass
class Aliased:
    celsius: float = pydantic.Field(0, alias="Temp")


class Strict(pydantic.BaseModel, strict=True):
    at: datetime


class Extended(typing_extensions.TypedDict):
    level: typing_extensions.ReadOnly[int]
    unit: typing_extensions.ReadOnly[NotRequired[str]]


NOON = datetime(2030, 1, 1, 12, tzinfo=UTC)


@dataclass
class Event:
    time: pydantic.AwareDatetime


VALID = [
    (pydantic.StrictInt, b"21", 21),
    (pydantic.StrictBool, b"true", True),
    (pydantic.StrictStr, b"21", "21"),
    (pydantic.AwareDatetime, b"2030-01-01T12:00:00Z", NOON),
    (Event, b'{"time": "2030-01-01T12:00:00Z"}', Event(NOON)),
    (bytes, b"\xff", b"\xff"),
    (str, "\ufeff grüß ".encode(), " grüß "),
    (int, b" 42\r\n", 42),
    (int, b"42.0", 42),
    (int, b"12345678901234567891", 12345678901234567891),
    (int, b"9007199254740993.0", 9007199254740993),
    (list[int], b'[9007199254740993.0, "9007199254740993.0", 1e2]', [9007199254740993] * 2 + [100]),
    (Page[Decimal], b'{"items": [12345678901234567.891]}', Page([Decimal("12345678901234567.891")])),
    (float, b'"21.5"', 21.5),
    (bool, b"ON", True),
    (bool, b"0", False),
    (Decimal, b"0.1", Decimal("0.1")),
    (datetime, b"2030-01-01T12:00:00Z", NOON),
    (datetime, b"1893499200000", NOON),
    (datetime, b"20300101", datetime(2030, 1, 1)),
    (Mode, b"heat", Mode.HEAT),
    (Mode, b"0", Mode.OFF),
    (Literal["online", "offline"], b"offline", "offline"),
    (float | None, b"", None),
    (int | float | None, b"1.5", 1.5),
    (float | int, b"9007199254740993", 9007199254740993),
    (Reading | None, b"null", None),
    (Any, b"[1, {}]", [1, {}]),
    (dict, b'\xef\xbb\xbf{"a": 1}', {"a": 1}),
    (dict, b'{"a": 1}\0', {"a": 1}),
    (dict[int, float], b'{"1": "2.5"}', {1: 2.5}),
    (tuple[int, str], b'[1, "a"]', (1, "a")),
    (Reading, b'{"value": 2, "unit": null, "new": 1}', Reading(2.0)),
    (Reading, b'{"value": 2, "parts": [{"value": "1"}]}', Reading(2.0, None, [Reading(1.0)])),
    (Fields, b'{"on": true}', {"on": True}),
    (Model, b'{"value": 2}', Model(value=2)),
    (list[Model], b'[{"value": 2}]', [Model(value=2)]),
    (Annotated[int, pydantic.Field(gt=0)], b"3", 3),
    (Aliased, b'{"Temp": 21}', Aliased(Temp=21)),
    (list[Aliased], b'[{"Temp": 21}]', [Aliased(Temp=21)]),
    (list[Strict], b'[{"at": "2030-01-01T12:00:00Z"}]', [Strict(at=NOON)]),
    (typing_extensions.TypeAliasType("Celsius", float), b"21", 21.0),
    (typing_extensions.TypeAliasType("Event", Aliased | Model), b'{"value": 2}', Model(value=2)),
    (typing_extensions.TypeAliasType("Many", list[T], type_params=(T,))[int], b'["1"]', [1]),
    (Extended, b'{"level": "1"}', {"level": 1}),
    (Page[int], b'{"items": ["1"]}', Page([1])),
]
INVALID = [
    (pydantic.StrictInt, b"21.5", "valid integer"),
    (Event, b'{"time": "2030-01-01T12:00:00"}', "timezone"),
    (str, b"\xff", "'data': expected UTF-8 text"),
    (int, b"4.5", "expected a whole number, got '4.5'"),
    (int, b"inf", "expected a whole number"),
    (float, b"", "expected a number"),
    (float, b"nan", "expected a finite number"),
    (int, b"1_2", "expected a whole number"),
    (float, "\u0663".encode(), "expected a number"),
    (Decimal, b"1_000", "expected a number"),
    (float | None, b"-inf", "expected a finite number"),
    (Decimal, b"NaN", "expected a finite number"),
    (Reading, b'{"value": NaN}', "'data.value': expected a finite number"),
    (Reading, b'{"value": "nan"}', "'data.value': expected a finite number"),
    (list[float | None], b"[1e999]", "expected a finite number"),
    (list[Decimal], b"[Infinity]", "expected a finite number"),
    (list[int], b"[1.000000000000000001]", "expected a whole number, got 1.000000000000000001"),
    (list[int], b"[1e999999999]", "expected a whole number"),
    (list[int], b"[1e-999999999]", "expected a whole number"),
    (tuple[int, int], b"[1, 2, 3]", "expected a list of 2 items, got 3"),
    (datetime, b"20261229101500", "ISO 8601"),
    (datetime, b"202612291015", "ISO 8601"),
    (datetime, b"261229101500", "ISO 8601"),
    (list[datetime], b"[20261229]", "ISO 8601"),
    (bool, b"maybe", "expected true or false"),
    (datetime, b"1e99", "ISO 8601"),
    (Mode, b"cool", "one of heat, 0"),
    (dict, b"{", "expected JSON"),
    (list, b"[" * 100_000, "nested too deeply"),
    (Reading, b"[]", "expected a JSON object, got a list"),
    (Reading, b"{}", "'data.value': this field is missing"),
    (Reading, b'{"value": true}', "'data.value': expected a number"),
    (Reading, b'{"value": 1, "parts": [{"value": 1, "unit": 2}]}', "'data.parts.0.unit': expected text"),
    (Reading, b'{"value": -300}', "too cold"),
    (dict[str, int], b'{"a\\nb": "x"}', r"'data.a\nb'"),
    (Model, b'{"value": 1, "tags": ["x"]}', "'data.tags.0'"),
    (Annotated[int, pydantic.Field(gt=0)], b"0", "greater than 0"),
]


def register(broker, annotation, calls):
    async def handle(data):
        calls.append(data)

    handle.__annotations__ = {"data": annotation}
    broker.on("t")(handle)


@pytest.mark.parametrize(("annotation", "payload", "expected"), VALID)
@run_async
async def test_payload_is_converted(annotation, payload, expected):
    broker = Broker(listen=[])
    calls = []
    register(broker, annotation, calls)
    async with broker:
        await broker.publish("t", payload)
    assert calls == [expected] and type(calls[0]) is type(expected)


@pytest.mark.parametrize(("annotation", "payload", "text"), INVALID, ids=range(len(INVALID)))
@run_async
async def test_unfit_payload_is_a_dead_letter_at_once(annotation, payload, text, caplog):
    broker = Broker(listen=[])
    calls = []
    register(broker, annotation, calls)
    async with broker:
        await broker.publish("t", payload)
        await until(lambda: "does not fit handler handle" in caplog.text)
        [letter] = await broker.queues.dead_letters("@app/handle/t")
    assert (calls, letter.message.topic, letter.message.payload) == ([], "t", payload)
    assert "the message on 't'" in caplog.text and text in caplog.text


@run_async
async def test_numbers_beside_a_decimal_are_ordinary_floats():
    broker = Broker(listen=[])
    calls = []
    register(broker, tuple[Decimal, float, int | float, Any], calls)
    async with broker:
        await broker.publish("t", '[1.10, 1.5, 2.0, {"a": [0.5]}]')
    [(exact, first, second, rest)] = calls
    assert str(exact) == "1.10" and {type(first), type(second), type(rest["a"][0])} == {float}


@run_async
async def test_levels_and_the_message_are_passed_by_name():
    broker = Broker(listen=[])
    calls = []

    @broker.on("häuser/{house}/+/{mode}/{unused}/{rest:path}")
    def handle(whole: Message, rest, *, mode: Mode, house: int, body, calls=calls):
        calls.append((house, mode, rest, body, whole.text, whole.json()))

    async with broker:
        await broker.publish("häuser/7/x/heat/y/a/b", 21.5)
        await until(lambda: calls)
        await broker.publish("häuser/8/x/0/y", json=[Reading(1), Model(value=2), Mode.HEAT, NOON])
    assert calls[0] == (7, Mode.HEAT, "a/b", b"21.5", "21.5", 21.5)
    assert calls[1][:3] == (8, Mode.OFF, "")
    assert json.loads(calls[1][3]) == [
        {"value": 1, "unit": None, "parts": []},
        {"value": 2, "tags": []},
        "heat",
        "2030-01-01T12:00:00+00:00",
    ]


@run_async
async def test_json_has_null_for_a_number_that_is_not_finite():
    model = pydantic.create_model("Sample", value=(float, ...))(value=float("nan"))
    async with Broker(listen=[]) as broker:
        await broker.publish("t", json=[model, float("-inf"), "NaN"], retain=True)
        assert (await broker.get_retained("t")).text == '[{"value": null}, null, "NaN"]'


def two_payloads(devce: str, reading: Reading): ...
def unknown_type(reading: complex): ...
def unknown_name(reading: "Missing"): ...  # noqa: F821
def structured_level(device: Reading): ...
def generator():
    yield


@pytest.mark.parametrize(
    ("topic", "function", "text"),
    [
        ("{device}", two_payloads, "devce and reading are neither topic levels (device)"),
        ("a", unknown_type, "parameter reading of unknown_type: cannot convert"),
        ("a", unknown_name, "'Missing' is not defined"),
        ("{device}", structured_level, "a topic level cannot be converted"),
        ("a", generator, "cannot use yield"),
        ("pump-{id}", print, "a level must be all of {name}"),
        ("{a}/{a}", print, "twice"),
        ("{a:path}/b", print, "invalid topic"),
        ("$share/g/a", print, "invalid topic"),
        ("$SYS/clients/{client_id}/connected", lambda: None, "/online and $SYS/clients/{client_id}/offline"),
        ("$SYS/clients/+", lambda: None, "/online and $SYS/clients/{client_id}/offline"),
        ("a" * 300, lambda: None, "too long"),
        (print, print, "on needs a topic"),
    ],
)
def test_mistake_is_refused_when_the_function_is_decorated(topic, function, text):
    with pytest.raises((TypeError, ValueError), match=re.escape(text)):
        Broker().on(topic)(function)


@pytest.mark.full
@run_async
async def test_table_of_sqlmodel_is_validated():
    import sqlmodel

    class Row(sqlmodel.SQLModel, table=True):
        celsius: float = sqlmodel.Field(primary_key=True)

    broker = Broker(listen=[])
    calls = []
    register(broker, Row, calls)
    async with broker:
        await broker.publish("t", json={"celsius": "broken"})
        await broker.publish("t", json={"celsius": "21"})
    assert [row.celsius for row in calls] == [21.0]


LATE_RETURN_TYPE = """
from broker import Broker

def handle(data: int) -> Later: ...

assert Broker(listen=[]).on("t")(handle) is handle
"""


def test_return_type_can_be_defined_later():
    root = Path(__file__).parents[2]
    python = sys.executable
    if sys.version_info < (3, 14):  # earlier versions evaluate annotations at once
        python = require_tool(str(root / "build/python3.14/bin/python"), "python3.14", install="Python 3.14")
    subprocess.run([python, "-c", LATE_RETURN_TYPE], cwd=root, check=True)
