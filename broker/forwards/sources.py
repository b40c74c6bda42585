"""Find the value of each column in a message. This module knows no database."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from enum import Enum
from functools import partial
from hashlib import blake2b
from operator import attrgetter
from typing import Any

from broker.config.forward import Forward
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
}
STEP = re.compile(r"""\.([^\s.\[\]*]+)|\[(\d{1,9})\]|\["([^"]*)"\]|\['([^']*)'\]""")
SOURCES = f'"{{level}}", "$.field", or one of {", ".join((KEY, *ATTRIBUTES))}'

Path = tuple[str | int, ...]


class Absent(Enum):
    FIELD = "a field that the payload lacks"


def is_field(source: str) -> bool:
    return source.startswith("$")


class Sources:
    """Reads the sources that a forward's columns name. The constructor raises ConfigError.

    Attributes:
        columns: The source of each column that the table must have.
    """

    def __init__(self, forward: Forward) -> None:
        given = {column: source.strip() for column, source in forward.columns.items()}
        self.columns: Mapping[str, str] = given or {name: name for name in DEFAULT_COLUMNS}
        self._readers: dict[str, Callable[[Message], Any]] = {
            KEY: partial(_make_key, forward.name),
            TIME: attrgetter(ATTRIBUTES[TIME]),
        }
        self._paths: dict[str, Path] = {}
        if len({column.lower() for column in given}) < len(given) or not all(map(str.strip, given)):
            raise ConfigError("each of the columns needs a name of its own")
        for column, source in self.columns.items():
            if is_field(source) and not STEP.sub("", source[1:]):
                self._paths[source] = _parse_path(source)
            elif source in ATTRIBUTES:
                self._readers[source] = attrgetter(ATTRIBUTES[source])
            elif re.fullmatch(r"\{[^{}]+\}", source):
                self._readers[source] = partial(_read_levels, _find_levels(forward.topic, source))
            elif source != KEY:
                raise ConfigError(f"the column {quote(column)} must be {SOURCES}, got {quote(source)}")

    def read(self, message: Message) -> dict[str, Any]:
        """Return the values by source. Raise Reject if the row would keep nothing of the payload."""
        values = {source: read(message) for source, read in self._readers.items()}
        if not self._paths:
            return values
        try:
            document = parse_document(message.payload)
        except (ValueError, RecursionError):
            if PAYLOAD not in values:
                raise Reject("the payload is not JSON") from None
            document = Absent.FIELD
        fields = {source: _follow(path, document) for source, path in self._paths.items()}
        if PAYLOAD not in values and all(value is Absent.FIELD for value in fields.values()):
            raise Reject(f"the payload has no {' or '.join(fields)}")
        return values | fields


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


def _parse_path(source: str) -> Path:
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
