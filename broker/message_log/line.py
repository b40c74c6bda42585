"""Formats and verifies the lines of the message log. Each ends with its own checksum.

A line is ASCII, has no spaces, a fixed order of keys and a newline at its end. Absent fields are left out.
The offset `"o"` comes first, and `"k"` last, which is the CRC-32 of every byte before `,"k"`. A line is valid
JSON, but `is_intact` detects a torn or damaged one without parsing it.
"""

from __future__ import annotations

import re
from binascii import b2a_base64, crc32
from collections.abc import Iterable, Mapping
from json.encoder import encode_basestring_ascii as quoted
from typing import Any, NamedTuple

CHECKSUM_FIELD_BYTES = len(',"k":"00000000"}\n')
OPENING = re.compile(rb'\{"o":(0|[1-9]\d{0,19}),')
CLOSING = re.compile(rb',"k":"([0-9a-f]{8})"\}\n')

# The fields for the flags of a PUBLISH, indexed by qos << 2 | retain << 1 | dup.
FLAGS = tuple(f',"q":{qos},"r":{retain},"d":{dup}' for qos in range(4) for retain in (0, 1) for dup in (0, 1))


def _optional(key: str, value: str | int | None) -> str:
    if value is None:
        return ""
    return f',"{key}":{quoted(value) if isinstance(value, str) else int(value)}'


class Publisher:
    """A publisher's fields, formatted once for each connection. Fields that are None are left out."""

    __slots__ = ("after", "before", "client_id", "connection", "user_name", "version")

    def __init__(
        self,
        client_id: str | None = None,
        connection: int | None = None,
        version: int | None = None,
        user_name: str | None = None,
    ) -> None:
        self.client_id = client_id
        self.connection = connection
        self.version = version
        self.user_name = user_name
        self.before = _optional("c", client_id) + _optional("cn", connection) + _optional("v", version)
        self.after = _optional("u", user_name)


NO_PUBLISHER = Publisher()


class MessageRecord(NamedTuple):
    """One message for the log. Change it with `_replace`. A plain tuple of the same shape also works.

    Attributes:
        at: The time of receipt, in Unix microseconds.
        topic_name: The Topic Name.
        flags: QoS times 4, plus 2 for RETAIN and 1 for DUP.
        publisher: The sender's fields, formatted for the line.
        payload: The payload to write.
        size: The original size of a truncated payload, otherwise None.
        properties: The MQTT 5 properties, by name.
        mountpoint: The mount point or tenant.
        weight: The approximate memory of the queued record, in bytes.
    """

    at: int
    topic_name: str
    flags: int
    publisher: Publisher
    payload: bytes
    size: int | None = None
    properties: Mapping[str, Any] | None = None
    mountpoint: str | None = None
    weight: int = 0


def format_message(offset: int, record: tuple[Any, ...]) -> bytes:
    """Return the line of a MessageRecord. Formatting it here is faster than `json.dumps`."""
    at, topic_name, flags, publisher, payload, size, properties, mountpoint, _ = record
    rest = publisher.after
    if size is not None:
        rest = f',"ps":{size}{rest}'
    if properties:
        rest += properties_text(properties)
    if mountpoint is not None:
        rest += _optional("mt", mountpoint)
    body = (
        f'{{"o":{offset},"ts":{at},"t":{quoted(topic_name)}{FLAGS[flags]}{publisher.before}'
        f',"p":"{b2a_base64(payload, newline=False).decode("ascii")}"{rest}'
    ).encode("ascii")
    return b'%b,"k":"%08x"}\n' % (body, crc32(body))


def format_gap(offset: int, at: int, lost: int) -> bytes:
    """Return the line that marks a gap of *lost* dropped messages or events."""
    return add_checksum(f'{{"o":{offset},"ts":{at},"gap":{lost}')


class EventRecord(NamedTuple):
    """One event for the log. Its *fields* are written in order, except those that are None."""

    at: int  # Unix microseconds
    event: str
    publisher: Publisher = NO_PUBLISHER
    fields: tuple[tuple[str, str | int | None], ...] = ()
    weight: int = 0  # the approximate memory of the queued record, in bytes


def format_event(offset: int, record: tuple[Any, ...]) -> bytes:
    """Return the line of an EventRecord."""
    at, event, publisher, fields, _ = record
    rest = "".join([_optional(key, value) for key, value in fields])
    return add_checksum(f'{{"o":{offset},"ts":{at},"ev":"{event}"{publisher.before}{publisher.after}{rest}')


def add_checksum(text: str) -> bytes:
    """Complete the line that begins with *text* by appending its checksum."""
    body = text.encode("ascii")
    return b'%b,"k":"%08x"}\n' % (body, crc32(body))


def properties_text(properties: Mapping[str, Any]) -> str:
    """Return the fields for the properties. User Properties are a list, because a name may repeat."""
    get = properties.get
    text = _optional("pf", get("payload_format_indicator"))
    text += _optional("ct", get("content_type")) + _optional("rt", get("response_topic"))
    correlation = get("correlation_data")
    if correlation is not None:
        text += f',"cd":"{b2a_base64(correlation, newline=False).decode("ascii")}"'
    pairs = get("user_property")
    if pairs:
        text += f',"up":[{_pairs(pairs)}]'
    return text + _optional("mei", get("message_expiry_interval"))


def _pairs(pairs: Iterable[tuple[str, str]]) -> str:
    return ",".join([f'{{"key":{quoted(key)},"value":{quoted(value)}}}' for key, value in pairs])


def is_intact(line: bytes) -> bool:
    """Return True if *line*, including its newline, is complete and matches its checksum."""
    end = (
        CLOSING.fullmatch(line, len(line) - CHECKSUM_FIELD_BYTES)
        if len(line) > CHECKSUM_FIELD_BYTES
        else None
    )
    return end is not None and crc32(line[:-CHECKSUM_FIELD_BYTES]) == int(end[1], 16)


def offset_of(line: bytes) -> int | None:
    """Return the offset of an intact *line*, or None if it does not begin with one."""
    found = OPENING.match(line)
    return int(found[1]) if found else None
