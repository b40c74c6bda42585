"""Validates stored rows. A flipped bit can change a value's type or range, and SQLite does not notice."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Callable, Iterable
from functools import cache, lru_cache
from typing import Any

from broker.errors import MqttError
from broker.packet.properties import text_size
from broker.packet.raw import packet_bounds
from broker.store.base import Row, Table
from broker.store.chunks import decode_chunk
from broker.store.rows import message_of
from broker.store.schema import COLUMNS
from broker.topic.name import check_topic_filter, check_topic_name, split_share

LAST_ID = 1 << 62  # the highest valid row ID; IDs grow by one and never reach it

TYPES: dict[str, type] = {"TEXT": str, "INTEGER": int, "REAL": float, "BLOB": bytes}
MAY_BE_NULL = {"user_name", "ends_at", "will", "will_due", "expires_at"}
FLAG, ID = (0, 1), (1, LAST_ID)
MAX_RUN_PACKETS = 65535
MAX_CACHED_TOPIC_BYTES = 256
PUBLISH_QOS_1 = 0x32
RANGES: dict[str, tuple[int, int]] = {
    "version": (3, 5),
    "qos": (0, 2),
    "state": (0, 3),
    "retain_handling": (0, 2),
    "packet_id": (0, 65535),
    "identifier": (0, 268_435_455),
    "expiry_interval": (0, 0xFFFFFFFF),
    "will_delay": (0, 0xFFFFFFFF),
    **dict.fromkeys(("whole", "connected", "no_local", "retain_as_published", "retain", "requested"), FLAG),
    **dict.fromkeys(("session", "message", "will", "run", "content"), ID),
    "run_length": (0, MAX_RUN_PACKETS),
    "cost": (0, LAST_ID),
    "five": FLAG,
    "size": (0, 268_435_460),
    "place": (0, 65542),
    "first": (0, MAX_RUN_PACKETS - 1),
    "count": (1, MAX_RUN_PACKETS),
    **dict.fromkeys(("synced", "persistent"), FLAG),
    **dict.fromkeys(("log", "oldest", "first_offset", "last_offset"), ID),
    **dict.fromkeys(("newest", "acked", "oldest_ms", "last_ms"), (0, LAST_ID)),
    **dict.fromkeys(("start_position", "end_position", "last_position"), (0, LAST_ID)),
    "encoding": (1, 2),
}
DELIVERY_STATES = {(0, 0), (1, 0), (2, 0), (1, 1), (2, 2), (2, 3)}  # (QoS, state)


def is_valid_time(value: object) -> bool:
    """Return True if *value* is a Unix time that can be shown as a date."""
    return isinstance(value, int | float) and 0 <= value < 1e11


def has_column_types(table: Table, row: Row) -> bool:
    """Return True if every value has the type of its column."""
    return all(_has_type(*cell) for cell in _cells(table, row))


def find_row_problem(table: Table, row_id: int, row: Row) -> str:
    """Return the reason why the broker cannot use *row*, or an empty string if it is valid."""
    if not 1 <= row_id <= LAST_ID:
        return f"invalid row identifier {row_id}"
    for name, kind, value in _cells(table, row):
        if not _has_type(name, kind, value):
            return f"{name} is not of type {kind}"
        if not _is_in_range(name, value):
            return f"{name} is out of range: {value}"
    try:
        if table in _CHECKS:
            _CHECKS[table](row)
    except (MqttError, ValueError) as error:
        return str(error)
    return ""


def _cells(table: Table, row: Row) -> Iterable[tuple[str, str, Any]]:
    """Return the column name, column type and value of each cell."""
    return zip(*_names_and_types(table), (*row.blobs, *row.values), strict=True)


@cache
def _names_and_types(table: Table) -> tuple[tuple[str, ...], ...]:
    blobs, plain = COLUMNS[table]
    return tuple(zip(*(column.split() for column in (*blobs, *plain)), strict=True))


def _has_type(name: str, kind: str, value: Any) -> bool:
    return type(value) is TYPES[kind] or (value is None and name in MAY_BE_NULL)


def _is_in_range(name: str, value: Any) -> bool:
    if isinstance(value, int):
        low, high = RANGES[name]
        return low <= value <= high
    return not isinstance(value, float) or math.isfinite(value)


def _check_message(row: Row) -> None:
    check_topic_name(message_of(row, 0.0).topic_name)


def _check_note(row: Row) -> None:
    if "/" not in row.values[0]:
        raise ValueError("key does not start with an owner")


def _check_subscription(row: Row) -> None:
    _, topic_filter, *_, share_name = row.values
    check_topic_filter(topic_filter)
    if split_share(topic_filter)[0] != share_name.partition("/")[0]:
        raise ValueError("share_name does not match topic_filter")


def _check_delivery(row: Row) -> None:
    _, _, qos, _, _, identifiers, share, packet_id, state = row.values
    identifiers, _, routed_topic = identifiers.partition(";")
    if routed_topic not in ("", "#"):
        check_topic_name(routed_topic)
    check_backlog_options(qos, identifiers, share)
    if (qos, state) not in DELIVERY_STATES or (packet_id > 0) != (state > 0):
        raise ValueError(f"QoS {qos}, state {state} and packet identifier {packet_id} are inconsistent")


def _check_backlog(row: Row) -> None:
    _, _, _, _, qos, _, _, identifiers, share, _, mark, _ = row.values
    check_backlog_options(qos, identifiers, share)
    if not re.fullmatch(r"(-?[0-9]+(,-?[0-9]+)*)?", mark):
        raise ValueError("mark is not a list of integers")


def check_backlog_options(qos: int, identifiers: str, share: str) -> None:
    """Raise ValueError or MqttError unless these can be the options of a delivery."""
    if qos not in (0, 1, 2):
        raise ValueError(f"qos is out of range: {qos}")
    if identifiers:
        if not re.fullmatch(r"[1-9][0-9]{0,8}(,[1-9][0-9]{0,8})*", identifiers):
            raise ValueError("identifiers is not a list of Subscription Identifiers")
        if any(int(part) > RANGES["identifier"][1] for part in identifiers.split(",")):
            raise ValueError("identifiers contains a value out of range")
    if share:
        check_topic_filter(share)
        if not split_share(share)[0]:
            raise ValueError("share is not a shared subscription filter")


def check_message_types(row: Row) -> None:
    """Raise ValueError or MqttError if a `message` row cannot be sent. Faster than `find_row_problem`."""
    topic_name, qos, _, client_id, expires_at = row.values
    is_valid_expiry = expires_at is None or (type(expires_at) is float and math.isfinite(expires_at))
    are_texts = type(topic_name) is str and type(client_id) is str
    if not (are_texts and is_valid_expiry and qos in (0, 1, 2) and type(row.blobs[0]) is bytes):
        raise ValueError("a value has the wrong type or range")
    check_topic_name(topic_name)


def measure_run(row: Row) -> int:
    """Return the total `Message.size` of a `run` row.

    Raise ValueError or MqttError unless it holds QoS 1 PUBLISH packets without flags or properties.
    """
    (packets,) = row.blobs
    count, client_id, is_v5, packet_size, packet_id_offset = row.values
    if "\0" in client_id and client_id.count("\0") != count - 1:
        raise ValueError(f"client_id does not name the publishers of {count} packets")
    if not (packet_size or packet_id_offset):
        return _measure_packets(packets, count, is_v5)
    first = packets[:packet_size]
    size = _measure_packets(first, 1, is_v5)
    start, _ = packet_bounds(first, 0)
    topic_end = start + 2 + (first[start] << 8 | first[start + 1])
    equal_offsets = [*range(topic_end), *([topic_end + 2] if is_v5 else [])]
    is_uniform = all(packets[at::packet_size].count(first[at]) == count for at in equal_offsets)
    if (packet_id_offset, packet_size * count) != (topic_end, len(packets)) or not is_uniform:
        raise ValueError(
            f"not all packets have {packet_size} bytes and their identifier at {packet_id_offset}"
        )
    return size * int(count)


def _measure_packets(packets: bytes, count: int, is_v5: int) -> int:
    size = 0
    end = 0
    for number in range(count):
        offset = end
        start, end = packet_bounds(packets, offset)
        if not start + 4 < end <= len(packets):
            raise ValueError(f"found {number} complete packets, expected {count}")
        topic_end = start + 2 + (packets[start] << 8 | packets[start + 1])
        payload_start = topic_end + 2 + is_v5
        if packets[offset] != PUBLISH_QOS_1 or payload_start > end:
            raise ValueError(f"packet {number} is not a QoS 1 PUBLISH without flags")
        if is_v5 and packets[payload_start - 1]:
            raise ValueError(f"packet {number} has properties")
        topic = packets[start + 2 : topic_end]
        size += end - payload_start
        size += _cached_topic_size(topic) if len(topic) <= MAX_CACHED_TOPIC_BYTES else _topic_size(topic)
    if end != len(packets):
        raise ValueError(f"found more than the expected {count} packets")
    return size


def _topic_size(topic: bytes) -> int:
    topic_name = topic.decode()
    check_topic_name(topic_name)
    return text_size(topic_name)


_cached_topic_size = lru_cache(1024)(_topic_size)


def _check_part(row: Row) -> None:
    _, _, first, count, packet_id = row.values
    if first + count > MAX_RUN_PACKETS or packet_id + count > MAX_RUN_PACKETS + 1:
        raise ValueError(f"count {count} is too large for first {first} and packet_id {packet_id}")


def _check_log(row: Row) -> None:
    name, _, _, _, oldest, newest, start_position, end_position, *_ = row.values
    check_topic_name(name.removeprefix("#"))  # the prefix of a private log
    if oldest > newest + 1 or start_position > end_position:
        raise ValueError("the log ends before it begins")


def _check_chunk(row: Row) -> None:
    records = decode_chunk(row.blobs[0])
    last = records[-1]
    if row.values[1:] != (records[0].offset, last.offset, last.position, last.timestamp_ms):
        raise ValueError("the columns do not match the records")


def _check_cursor(row: Row) -> None:
    *_, acked, outstanding = row.values
    if lanes := re.search(r",?(\{.*\})\]\Z", outstanding):  # in the cursor of a handler
        json.loads(lanes[1])
        outstanding = outstanding[: lanes.start()] + "]"
    pair = r"\[[1-9][0-9]*,[1-9][0-9]*\]"
    if not re.fullmatch(rf"\[({pair}(,{pair})*)?\]", outstanding):
        raise ValueError("outstanding is not a list of offsets and delivery counts")
    if any(offset >= acked for offset, _ in json.loads(outstanding)):
        raise ValueError("outstanding contains an offset that is not below acked")


_CHECKS: dict[Table, Callable[[Row], object]] = {
    Table.SUBSCRIPTION: _check_subscription,
    Table.MESSAGE: _check_message,
    Table.DELIVERY: _check_delivery,
    Table.NOTE: _check_note,
    Table.RUN: measure_run,
    Table.BACKLOG: _check_backlog,
    Table.PART: _check_part,
    Table.LOG: _check_log,
    Table.CHUNK: _check_chunk,
    Table.CURSOR: _check_cursor,
}
