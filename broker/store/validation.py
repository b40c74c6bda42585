"""Validates stored rows. A flipped bit can change a value's type or range, and SQLite does not notice."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Callable, Iterable
from typing import Any

from broker.errors import MqttError
from broker.packet.enums import Version
from broker.packet.packets import Publish
from broker.packet.raw import packet_bounds
from broker.packet.reader import PacketReader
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
    **dict.fromkeys(("session", "message", "will", "run"), ID),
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
    """Yield the column name, column type and value of each cell."""
    blobs, plain = COLUMNS[table]
    for column, value in zip((*blobs, *plain), (*row.blobs, *row.values), strict=True):
        name, kind = column.split()
        yield name, kind, value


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
    if split_share(topic_filter)[0] != share_name:
        raise ValueError("share_name does not match topic_filter")


def _check_delivery(row: Row) -> None:
    _, _, qos, _, _, identifiers, share, packet_id, state = row.values
    if not re.fullmatch(r"([1-9][0-9]{0,8}(,[1-9][0-9]{0,8})*)?", identifiers):
        raise ValueError("identifiers is not a list of Subscription Identifiers")
    if any(int(part) > RANGES["identifier"][1] for part in identifiers.split(",") if part):
        raise ValueError("identifiers contains a value out of range")
    if (qos, state) not in DELIVERY_STATES or (packet_id > 0) != (state > 0):
        raise ValueError(f"QoS {qos}, state {state} and packet identifier {packet_id} are inconsistent")
    if share:
        check_topic_filter(share)
        if not split_share(share)[0]:
            raise ValueError("share is not a shared subscription filter")


def _check_run(row: Row) -> None:
    """Require QoS 1 PUBLISH packets without flags or properties."""
    (packets,), (count, _, is_v5, size, place) = row.blobs, row.values
    reader = PacketReader(strict=False, from_client=False)
    reader.version = Version.MQTT_5 if is_v5 else Version.MQTT_3_1_1
    number = 0
    for packet in reader.feed(packets):
        if not isinstance(packet, Publish) or (packet.qos, packet.dup, packet.retain) != (1, False, False):
            raise ValueError(f"packet {number} is not a QoS 1 PUBLISH without flags")
        if packet.properties:
            raise ValueError(f"packet {number} has properties")
        check_topic_name(packet.topic_name)
        number += 1
    if reader.error is not None or reader.partial or number != count:
        raise ValueError(f"found {number} complete packets, expected {count}")
    if size or place:
        start, end = packet_bounds(packets, 0)
        topic_end = start + 2 + int.from_bytes(packets[start : start + 2], "big")
        is_uniform = all(
            packets[at : at + place] == packets[:place] for at in range(0, len(packets), size or 1)
        )
        if (size, place, size * count) != (end, topic_end, len(packets)) or not is_uniform:
            raise ValueError(f"not all packets have {size} bytes and their identifier at {place}")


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
    pair = r"\[[1-9][0-9]*,[1-9][0-9]*\]"
    if not re.fullmatch(rf"\[({pair}(,{pair})*)?\]", outstanding):
        raise ValueError("outstanding is not a list of offsets and delivery counts")
    if any(offset >= acked for offset, _ in json.loads(outstanding)):
        raise ValueError("outstanding contains an offset that is not below acked")


_CHECKS: dict[Table, Callable[[Row], None]] = {
    Table.SUBSCRIPTION: _check_subscription,
    Table.MESSAGE: _check_message,
    Table.DELIVERY: _check_delivery,
    Table.NOTE: _check_note,
    Table.RUN: _check_run,
    Table.PART: _check_part,
    Table.LOG: _check_log,
    Table.CHUNK: _check_chunk,
    Table.CURSOR: _check_cursor,
}
