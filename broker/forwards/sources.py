"""Find the value of each source in a message. This module knows no database."""

from __future__ import annotations

import re
from collections.abc import Callable
from enum import Enum
from functools import partial
from hashlib import blake2b
from operator import attrgetter
from typing import Any

from broker.config.forward import OWN_CODE, Forward
from broker.errors import ConfigError, Reject
from broker.forwards.documents import parse_document
from broker.packet.message import Message
from broker.runtime.diagnostics import quote

# These are sources, and also the names of the columns that get them without a setting.
KEY = "message_id"
TIME = "received_at"
PAYLOAD = "payload"
DEFAULT_COLUMNS = (TIME, "topic", "sender", PAYLOAD)
BINARY_PAYLOAD = "binary_payload"  # the column for a payload that is not text

ATTRIBUTES = {
    TIME: "received_at",
    "topic": "topic_name",
    "sender": "client_id",
    "user_name": "user_name",
    PAYLOAD: "payload",
    "retain": "retain",
    "qos": "qos",
}
STEP = re.compile(r"""\.([^\s.\[\]*]+)|\[(\d{1,9})\]|\["([^"]*)"\]|\['([^']*)'\]""")
CONSTANT = re.compile("'.*'", re.DOTALL)
DECIMAL_NUMBER = re.compile(rb"\s*[-+]?(\d+(\.\d*)?|\.\d+)([eE][-+]?\d+)?[\s\0]*")  # also +4.5 and 007
SOURCES = f""""{{level}}", "$.field", "'a constant'", or one of {", ".join((KEY, *ATTRIBUTES))}"""
SKIP_ADVICE = ' (missing = "skip" skips such messages, and `exclude` leaves out topics)'

Values = dict[str, Any]  # those of one message, by source
Path = tuple[str | int, ...]


class Absent(Enum):
    FIELD = "a field that the payload lacks"


def is_field(source: str) -> bool:
    return source.startswith("$")


class Sources:
    """Reads the sources that a forward's columns, body, tags or fields name."""

    def __init__(self, forward: Forward, needs_key: bool = True) -> None:
        self._name = forward.name
        self._topic = forward.topic
        self._readers: dict[str, Callable[[Message], Any]] = {TIME: attrgetter(ATTRIBUTES[TIME])}
        self._paths: dict[str, Path] = {}
        self._content: dict[str, None] = {}  # the fields of which a message needs one
        self._skips = forward.missing == "skip"
        if needs_key:
            self.add(KEY, "the key")

    def add(self, source: str, place: str, is_content: bool = True) -> None:
        """Raise ConfigError, which names the *place* in the settings."""
        if is_field(source) and not STEP.sub("", source[1:]):
            self._paths[source] = parse_path(source)
            if is_content:
                self._content[source] = None
        elif source in ATTRIBUTES:
            self._readers[source] = attrgetter(ATTRIBUTES[source])
        elif CONSTANT.fullmatch(source):
            self._readers[source] = lambda message: source[1:-1]
        elif re.fullmatch(r"\{[^{}]+\}", source):
            self._readers[source] = partial(_read_levels, _find_levels(self._topic, source))
        elif source == KEY:
            self._readers[source] = partial(_make_key, self._name)
        else:
            raise ConfigError(
                f"{place} must be {SOURCES}, got {quote(source)}; for conditions or calculations, {OWN_CODE}"
            )

    def read(self, message: Message) -> Values | None:
        """Return the values by source, or None for a message to skip.

        Raise Reject if nothing of the payload would be kept.
        """
        values = {source: read(message) for source, read in self._readers.items()}
        if not self._paths:
            return values
        is_broken = False
        try:
            document = parse_document(message.payload)
        except (ValueError, RecursionError):
            document = Absent.FIELD
            is_broken = message.payload.lstrip().startswith(b"{")  # it may have had the fields
        has_content = not self._content
        for source, path in self._paths.items():
            value = values[source] = _follow(path, document)
            has_content = has_content or (value is not Absent.FIELD and source in self._content)
        if has_content:
            return values
        is_number = "$" in self._content and DECIMAL_NUMBER.fullmatch(message.payload)
        if self._skips and not is_broken and not is_number:
            return None
        if PAYLOAD in values:
            return values
        if is_number:
            raise Reject('the payload is a number, but not JSON; read it with the source "payload"')
        if document is Absent.FIELD:
            raise Reject("the payload is not JSON" + ("" if is_broken else SKIP_ADVICE))
        raise Reject(f"the payload has no {' or '.join(self._content)}{SKIP_ADVICE}")


def _make_key(forward_name: str, message: Message) -> str:
    """Each forward gets a row of its own in a shared table. The result also fits a UUID column."""
    return blake2b(f"{forward_name}/{message.id}".encode(), digest_size=16).hexdigest()


def _find_levels(topic: str, source: str) -> slice:
    name = source[1:-1].removesuffix(":path")
    for index, level in enumerate(topic.split("/")):
        if level in (f"{{{name}}}", f"{{{name}:path}}"):
            return slice(index, None if level.endswith(":path}") else index + 1)
    raise ConfigError(f"the topic {quote(topic)} has no level {source}")


def _read_levels(place: slice, message: Message) -> str:
    return "/".join(message.topic_name.split("/")[place])


def parse_path(source: str) -> Path:
    return tuple(
        int(index) if index else "".join((name, *keys)) for name, index, *keys in STEP.findall(source)
    )


def _follow(path: Path, value: Any) -> Any:
    for step in path:
        if isinstance(step, str):
            value = value.get(step, Absent.FIELD) if isinstance(value, dict) else Absent.FIELD
        else:
            value = value[step] if isinstance(value, list) and step < len(value) else Absent.FIELD
    return value
