"""Compares messages with an expectation, and explains the differences."""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, fields
from difflib import SequenceMatcher
from itertools import islice
from typing import Any

from broker.embedding.arguments import check_text, wrong_type
from broker.embedding.program import forwarded_properties
from broker.errors import ProtocolError
from broker.packet.properties import PROPERTIES, STAYS_BEHIND, Place
from broker.runtime.placeholders import refuse_placeholder
from broker.testing.history import MAX_SHOWN_CHARACTERS, RecordedMessage, Records, shorten
from broker.topic.match import match
from broker.topic.name import check_topic_filter

PayloadPattern = bytes | str | re.Pattern[str] | re.Pattern[bytes] | Callable[[bytes], object]

RECORDED_PROPERTIES = [
    each.name for each in PROPERTIES if Place.PUBLISH in each.where and each.name not in STAYS_BEHIND
]
MAX_DIFFERENCES = 10
MAX_COMPARED_BY_SPELLING = 100
CONTEXT_BYTES = 20


@dataclass(frozen=True, slots=True)
class Expectation:
    """The arguments of `expect`. A field with its default value matches anything."""

    topic_filter: str
    payload: PayloadPattern | None = None
    json: Any = ...  # None stands for JSON's null
    qos: int | None = None
    retain: bool | None = None
    client_id: str | None = None
    properties: Mapping[str, Any] | None = None

    def __post_init__(self) -> None:
        check_text("topic_filter", self.topic_filter)
        refuse_placeholder(self.topic_filter)
        check_topic_filter(self.topic_filter)
        payload: object = self.payload
        if not (isinstance(payload, bytes | bytearray | str | re.Pattern | None) or callable(payload)):
            expected = "bytes, a string, a compiled pattern or a function (use json= for other values)"
            raise wrong_type("payload", expected, payload)
        if inspect.iscoroutinefunction(payload):
            raise TypeError("payload must be a plain function, not `async def`")
        if self.qos not in (None, 0, 1, 2):
            raise ValueError(f"qos must be 0, 1 or 2, got {self.qos!r}")
        if self.client_id is not None:
            check_text("client_id", self.client_id)
        if self.retain not in (None, False, True):
            raise wrong_type("retain", "True or False", self.retain)
        if self.properties:
            object.__setattr__(self, "properties", _expected_properties(self.properties))

    def __str__(self) -> str:
        conditions = ", ".join(
            f"{field.name}={getattr(value, '__name__', None) or shorten(value)}"
            for field in fields(self)[1:]
            if (value := getattr(self, field.name)) is not field.default
        )
        return f"on {shorten(self.topic_filter)}" + (f" with {conditions}" if conditions else "")

    def matches(self, message: RecordedMessage) -> bool:
        return not any(self._differences(message))

    def describe_nearest(self, messages: Records[RecordedMessage]) -> list[str]:
        """Return lines that show the most similar message and how it differs."""
        items = messages.items
        if not items:
            return []
        differences = [list(islice(self._differences(each), MAX_DIFFERENCES)) for each in items]
        for index in messages.claimed:
            differences[index].append("an earlier expect() already matched this message")

        def rank(index: int) -> tuple[bool, int, bool]:
            is_off_topic = not match(self.topic_filter, items[index].topic_name)
            if is_off_topic and len(differences[index]) > 1:
                return True, len(differences[index]), True
            return False, len(differences[index]), is_off_topic

        shortlist = sorted(range(len(items) - 1, -1, -1), key=rank)[:MAX_COMPARED_BY_SPELLING]
        nearest = min(shortlist, key=lambda index: (rank(index), -self._similarity(items[index])))
        return [f"Nearest match: {items[nearest]}", *(f"  {line}" for line in differences[nearest])]

    def _similarity(self, message: RecordedMessage) -> float:
        pairs = []
        if not match(self.topic_filter, message.topic_name):
            pairs.append((shorten(self.topic_filter), shorten(message.topic_name)))
        if isinstance(self.payload, bytes | str):
            pairs.append((shorten(self.payload), shorten(message.payload)))
        return sum(SequenceMatcher(None, *pair).ratio() for pair in pairs)

    def _differences(self, message: RecordedMessage) -> Iterator[str]:
        is_on_topic = match(self.topic_filter, message.topic_name)
        if not is_on_topic:
            yield _difference("topic", self.topic_filter, message.topic_name)
        for name in ("qos", "retain", "client_id"):
            if getattr(self, name) not in (None, getattr(message, name)):
                yield _difference(name, getattr(self, name), getattr(message, name))
        for name, value in (self.properties or {}).items():
            actual = message.properties.get(name)
            if _as_list(value) != _as_list(actual):
                yield _difference(f"properties[{name!r}]", value, actual)
        # A function may be unable to parse the payloads of other topics.
        if self.payload is not None and (is_on_topic or not callable(self.payload)):
            yield from _payload_differences(self.payload, message.payload)
        if self.json is not ...:
            try:
                document = message.json()
            except (ValueError, RecursionError) as error:
                yield f"json: the payload is not JSON ({error})"
            else:
                yield from _json_differences("json", self.json, document)


def _expected_properties(properties: Mapping[str, Any]) -> dict[str, Any]:
    """Raise as `publish` does for a property that no message can have, since `expect_none` would pass."""
    if not hasattr(properties, "items"):
        raise wrong_type("properties", 'a mapping such as {"content_type": "text/plain"}', properties)
    for name in properties:
        if name not in RECORDED_PROPERTIES:
            raise ProtocolError(f"{name} is not a property of PUBLISH; use {', '.join(RECORDED_PROPERTIES)}")
    # Other values, such as None for an absent property or mock.ANY, are left to the comparison.
    literal = {name: value for name, value in properties.items() if _is_literal(value)}
    return {**properties, **forwarded_properties(literal)}


def _is_literal(value: object) -> bool:
    if isinstance(value, dict):
        value = list(value.items())
    if isinstance(value, list | tuple):
        return all(map(_is_literal, value))
    return isinstance(value, str | bytes | int)


def _as_list(value: object) -> object:
    return [_as_list(each) for each in value] if isinstance(value, list | tuple) else value


def _difference(name: str, expected: object, actual: object) -> str:
    return f"{name}: expected {shorten(expected)}, got {shorten(actual)}"


def _payload_differences(pattern: PayloadPattern, payload: bytes) -> Iterator[str]:
    if isinstance(pattern, re.Pattern):
        subject: Any = payload.decode(errors="replace") if isinstance(pattern.pattern, str) else payload
        if not pattern.search(subject):
            yield f"payload: does not contain the pattern {shorten(pattern.pattern)}"
    elif callable(pattern):
        if not (result := pattern(payload)):
            yield f"payload: the function returned {shorten(result)}"
    elif (expected := pattern.encode() if isinstance(pattern, str) else bytes(pattern)) != payload:
        start = 0
        if expected[:MAX_SHOWN_CHARACTERS] == payload[:MAX_SHOWN_CHARACTERS]:  # they would look the same
            while expected[start : start + 2 * CONTEXT_BYTES] == payload[start : start + 2 * CONTEXT_BYTES]:
                start += CONTEXT_BYTES
        yield _difference(f"payload[{start}:]" if start else "payload", expected[start:], payload[start:])


def _json_differences(path: str, expected: Any, actual: Any) -> Iterator[str]:
    if isinstance(expected, dict) and isinstance(actual, dict):
        for key in expected | actual:
            place = f"{path}[{shorten(key)}]"
            if key not in actual:
                yield f"{place}: missing"
            elif key not in expected:
                yield f"{place}: unexpected, got {shorten(actual[key])}"
            else:
                yield from _json_differences(place, expected[key], actual[key])
    elif isinstance(expected, list | tuple) and isinstance(actual, list) and len(expected) == len(actual):
        for index, item in enumerate(expected):
            yield from _json_differences(f"{path}[{index}]", item, actual[index])
    elif expected != actual:
        yield _difference(path, expected, actual)
    elif isinstance(expected, int | float) and isinstance(expected, bool) != isinstance(actual, bool):
        yield _difference(path, expected, actual)  # True == 1 in Python, but not in JSON
