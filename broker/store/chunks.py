"""Log records and their stored form.

Consecutive records that are committed together share one row, a chunk, so SQLite's cost per row is
paid once for many messages. docs/development/store-tables.md gives the byte layout.
"""

from __future__ import annotations

import math
import struct
import zlib
from typing import NamedTuple

from broker.errors import MqttError
from broker.packet.message import Message
from broker.packet.packets import NO_PROPERTIES
from broker.packet.properties import Place, property_block, read_properties
from broker.packet.wire import varint_bytes
from broker.store.base import Row

MAX_CHUNK_RECORDS = 256
FULL_CHUNK_BYTES = 64 << 10  # a chunk of this size takes no further record

CHECKSUM = struct.Struct("<I")
CHUNK_HEADER = struct.Struct("<qq")  # offset and position of the first record
# Timestamp, expiry, QoS, then the lengths of Topic Name, ClientID, properties and payload.
RECORD_HEADER = struct.Struct("<qdBHHII")


class Record(NamedTuple):
    """One entry of a log. All readers share `message`, so copy it before changing it."""

    offset: int
    position: int  # total size of all earlier records of the log, deleted ones included
    timestamp_ms: int  # store time; never decreases within a log
    size: int  # of the stored form, in bytes
    message: Message


class Chunk:
    """Collects encoded records until their journal batch closes."""

    __slots__ = ("batch", "first", "last", "log_id", "parts", "row_id")

    def __init__(self, row_id: int, log_id: int, batch: int, record: Record, encoded: bytes) -> None:
        self.row_id = row_id
        self.log_id = log_id
        self.batch = batch
        self.first = record
        self.last = record
        self.parts = [encoded]

    def try_add(self, record: Record, encoded: bytes) -> bool:
        """Add the next record. Return False if the chunk is full."""
        if len(self.parts) >= MAX_CHUNK_RECORDS or record.position - self.first.position >= FULL_CHUNK_BYTES:
            return False
        self.parts.append(encoded)
        self.last = record
        return True

    def to_row(self) -> Row:
        body = b"".join((CHUNK_HEADER.pack(self.first.offset, self.first.position), *self.parts))
        last = self.last
        values = (self.log_id, self.first.offset, last.offset, last.position, last.timestamp_ms)
        return Row(values, (CHECKSUM.pack(zlib.crc32(body)) + body,))


def encode_record(message: Message, timestamp_ms: int, clock_offset: float) -> bytes:
    """Return the stored form of *message*. *clock_offset* is store time minus broker time.

    Raise ValueError if the message does not fit the format.
    """
    topic_name = message.topic_name.encode()
    client_id = message.client_id.encode()
    block = property_block(message.properties, Place.PUBLISH) if message.properties else b""
    if block:
        block = varint_bytes(len(block)) + block
    payload = message.payload
    expires_at = math.inf if message.expires_at is None else message.expires_at + clock_offset
    try:
        header = RECORD_HEADER.pack(
            timestamp_ms, expires_at, message.qos, len(topic_name), len(client_id), len(block), len(payload)
        )
    except struct.error:
        raise ValueError("cannot store the message: its topic, client ID or payload is too long") from None
    return b"".join((header, topic_name, client_id, block, payload))


def decode_chunk(data: bytes, clock_offset: float = 0.0) -> list[Record]:
    """Return the records of a chunk, at least one. Raise ValueError if the chunk is damaged."""
    if data[: CHECKSUM.size] != CHECKSUM.pack(zlib.crc32(memoryview(data)[CHECKSUM.size :])):
        raise ValueError("checksum mismatch")
    try:
        return _decode_records(data, clock_offset)
    except (struct.error, MqttError) as error:
        raise ValueError(f"malformed record: {error}") from None


def _decode_records(data: bytes, clock_offset: float) -> list[Record]:
    offset, position = CHUNK_HEADER.unpack_from(data, CHECKSUM.size)
    start = CHECKSUM.size + CHUNK_HEADER.size
    unpack = RECORD_HEADER.unpack_from
    header_size = RECORD_HEADER.size
    records = []
    while start < len(data):
        timestamp_ms, expires_at, qos, topic_size, client_size, block_size, payload_size = unpack(data, start)
        topic_at = start + header_size
        client_at = topic_at + topic_size
        block_at = client_at + client_size
        payload_at = block_at + block_size
        end = payload_at + payload_size
        properties = NO_PROPERTIES
        if block_size:
            properties, _ = read_properties(data, block_at, payload_at, Place.PUBLISH, strict=False)
        message = Message(
            data[topic_at:client_at].decode(),
            data[payload_at:end],
            qos,
            False,
            properties,
            data[client_at:block_at].decode(),
            None if expires_at == math.inf else expires_at - clock_offset,
        )
        size = end - start
        records.append(Record(offset, position, timestamp_ms, size, message))
        offset += 1
        position += size
        start = end
    if start != len(data) or not records:
        raise ValueError("truncated record")
    return records
