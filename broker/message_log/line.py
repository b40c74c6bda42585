"""One line of the message log: composed by hand, closed by its own checksum.

A line is ASCII, has no spaces, a fixed order of keys and a newline at its end. Absent fields are left out.
`"o"` comes first, so that a scan from the end finds it by its place, and `"k"` last: CRC-32 of every byte
before `,"k"`. Any JSON reader can read it; `sound` tells a torn or rotten one without parsing.
"""

from __future__ import annotations

import re
from binascii import b2a_base64, crc32
from collections.abc import Iterable, Mapping
from json.encoder import encode_basestring_ascii as quoted
from typing import Any, NamedTuple

SEAL = len(',"k":"00000000"}\n')  # bytes that close a line
OPENING = re.compile(rb'\{"o":(0|[1-9]\d{0,19}),')
CLOSING = re.compile(rb',"k":"([0-9a-f]{8})"\}\n')

# What the bytes of a PUBLISH say besides its topic, by qos << 2 | retain << 1 | dup.
FLAGS = tuple(f',"q":{qos},"r":{retain},"d":{dup}' for qos in range(4) for retain in (0, 1) for dup in (0, 1))
BYTES = frozenset({"cd", "p"})  # keys whose values are bytes, in base64


def _optional(key: str, value: str | int | None) -> str:
    if value is None:
        return ""
    return f',"{key}":{quoted(value) if isinstance(value, str) else int(value)}'


class Publisher:
    """Who published, as a line says it; made once for each connection. None: not known, left out."""

    __slots__ = ("after", "before", "client_id", "connection", "user_name", "version")

    def __init__(
        self,
        client_id: str | None = None,
        connection: int | None = None,
        version: int | None = None,
        user_name: str | None = None,
    ) -> None:
        self.client_id, self.connection, self.version = client_id, connection, version
        self.user_name = user_name
        self.before = _optional("c", client_id) + _optional("cn", connection) + _optional("v", version)
        self.after = _optional("u", user_name)


NOBODY = Publisher()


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
    """The line of *record*, a MessageRecord.

    benchmarks/message_log.py: 2.5 to 3 times as fast as `json.dumps` of a dictionary (CPython 3.11, 2 cores).
    """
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
    """The marker that says that *lost* records were dropped before this one, in either kind."""
    return sealed(f'{{"o":{offset},"ts":{at},"gap":{lost}')


class EventRecord(NamedTuple):
    """What is logged of one event; *fields* in the order in which the line has them, None left out."""

    at: int  # microseconds since 1970, UTC
    event: str
    publisher: Publisher = NOBODY
    fields: tuple[tuple[str, str | int | None], ...] = ()
    weight: int = 0  # bytes that it takes while it waits, about


def format_event(offset: int, record: tuple[Any, ...]) -> bytes:
    """The line of *record*, an EventRecord."""
    at, event, publisher, fields, _ = record
    rest = "".join([_optional(key, value) for key, value in fields])
    return sealed(f'{{"o":{offset},"ts":{at},"ev":"{event}"{publisher.before}{publisher.after}{rest}')


def sealed(text: str) -> bytes:
    """*text*, all of a line but its end, with the checksum that closes it."""
    body = text.encode("ascii")
    return b'%b,"k":"%08x"}\n' % (body, crc32(body))


def properties_text(properties: Mapping[str, Any]) -> str:
    """`pf`, `ct`, `rt`, `cd`, `up` and `mei`; User Properties as a list: a name may come twice."""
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


def sound(line: bytes) -> bool:
    """Whether *line*, newline included, is whole and as it was written."""
    end = CLOSING.fullmatch(line, len(line) - SEAL) if len(line) > SEAL else None
    return end is not None and crc32(line[:-SEAL]) == int(end[1], 16)


def offset_of(line: bytes) -> int | None:
    """The offset of a sound *line*; None: it begins otherwise."""
    found = OPENING.match(line)
    return int(found[1]) if found else None


def sound_prefix(data: bytes, offset: int) -> tuple[int, int]:
    """(bytes, records) of the longest prefix of *data* that is sound lines, from *offset* on and no hole."""
    at, count = 0, 0
    while (end := data.find(b"\n", at) + 1) > 0:
        line = data[at:end]
        if not sound(line) or offset_of(line) != offset + count:
            break
        at, count = end, count + 1
    return at, count
