"""Converts messages and journal changes to rows, and rows back to messages."""

from __future__ import annotations

import logging
from typing import Any

from broker.packet.message import Message, Plain, plain_size
from broker.packet.packets import NO_PROPERTIES
from broker.packet.properties import Place, property_block, read_properties
from broker.packet.wire import varint_bytes
from broker.store.base import Row, RowEncoder

log = logging.getLogger("broker.store")

new_row = tuple.__new__  # `new_row(Row, (values, blobs))` is faster than calling Row


def encode_changes(changes: dict[int, tuple[RowEncoder, Any] | None]) -> dict[int, Row | None]:
    """Encode the changes of one table. A row that cannot be encoded is logged and deleted instead."""
    rows: dict[int, Row | None] = {}
    for number, change in changes.items():
        row = None
        if change is not None:
            try:
                row = change[0](change[1])
            except Exception:  # for example, an invalid value from a hook
                log.exception("a row cannot be stored: %.500r", change)
        rows[number] = row
    return rows


def message_row(message: Message, clock_offset: float) -> Row:
    """Return the row of *message*. *clock_offset* is store time minus broker time."""
    block = message.block
    if not message.properties:
        properties = b""
    elif block is None:
        properties = property_block(message.properties, Place.PUBLISH)
    else:
        interval = message.properties.get("message_expiry_interval")
        properties = block.wire if interval is None else block.wire + b"\x02" + interval.to_bytes(4, "big")
    expires_at = message.expires_at
    if expires_at is not None:
        expires_at += clock_offset
    retain = 1 if message.retain else 0
    values = (message.topic_name, message.qos, retain, message.client_id, expires_at)
    return new_row(Row, (values, (message.payload, properties)))


def encoded_message_row(message: Plain) -> Row:
    """Return the row of an encoded retained message, without creating a Message."""
    packet, topic_name, client_id = message
    payload = packet[len(packet) - plain_size(packet) + len(topic_name) :]
    return new_row(Row, ((topic_name, 0, 1, client_id, None), (payload, b"")))


def message_of(row: Row, clock_offset: float) -> Message:
    """Reverse `message_row`. Raise MqttError or ValueError if the row is invalid."""
    topic_name, qos, retain, client_id, expires_at = row.values
    payload, block = row.blobs
    properties: Any = NO_PROPERTIES
    if block:
        data = varint_bytes(len(block)) + block
        properties, _ = read_properties(data, 0, len(data), Place.PUBLISH, strict=False)
    message = Message(topic_name, payload, qos, bool(retain), properties, client_id)
    if expires_at is not None:
        message.expires_at = expires_at - clock_offset
    return message
