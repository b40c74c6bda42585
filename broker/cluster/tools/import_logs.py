"""Converts the queues and streams of a store to blocks, and their consumers to records.

Offsets and epochs stay as they are, so clients continue from the positions that they know. For a
store that has gone back in time, the nodes derive new epochs (see `cluster/rewind.py`).
"""

from __future__ import annotations

import json
import math
import struct
from collections.abc import Iterator
from dataclasses import replace

from broker.cluster.queue_storage import clients
from broker.cluster.queue_storage.blocks import BLOCK_OVERHEAD_BYTES, Block
from broker.cluster.queue_storage.client_record import ClientRecord, CursorRecord, Outstanding
from broker.cluster.streams import name_hash
from broker.cluster.tools.import_target import Target
from broker.cluster.tools.store_reader import StoreReader
from broker.errors import MqttError
from broker.packet.message import Message
from broker.packet.raw import MAX_PACKET_ID
from broker.queues.messages import format_due
from broker.queues.names import DELAYS, QUEUE, parse_filter
from broker.queues.storage.handler_cursor import read_entries
from broker.queues.storage.registry import PRIVATE
from broker.runtime.diagnostics import quote
from broker.store.base import LogPoint, Row, Table
from broker.store.chunks import (
    CHECKSUM,
    CHUNK_HEADER,
    FULL_CHUNK_BYTES,
    MAX_CHUNK_RECORDS,
    Record,
    decode_chunk,
)

TIMES = struct.Struct("<qd")  # the first fields of an encoded record: its timestamp and its expiry


def _move_due(message: Message, encoded: bytes, seconds: float) -> bytes:
    """Return the stored form of a delayed job with *seconds* added to its due time, and of the same size."""
    due = message.properties["user_property"][-1][1].partition(" ")[0]
    moved = format_due(float(due) + seconds)
    if len(moved) != len(due):
        return encoded
    at = encoded.rindex(f"{due} ".encode(), 0, len(encoded) - len(message.payload))
    return encoded[:at] + moved.encode() + encoded[at + len(due) :]


class LogImport:
    """Copy all logs before the first client."""

    def __init__(self, store: StoreReader, target: Target) -> None:
        self._store = store
        self._target = target
        self._logs: dict[str, tuple[str, int, int]] = {}  # the epoch, oldest and newest offset, by name

    async def copy_log(self, row_id: int, row: Row) -> None:
        name, epoch, defined_at, _, oldest, newest, start_position, end_position = row.values[:8]
        oldest_ms, last_ms = row.values[8:10]
        target = self._target
        if name.startswith(PRIVATE):
            if oldest <= newest:
                target.lose(f"{newest + 1 - oldest} messages in {quote(name[1:])}: a node runs no bridges")
            return
        self._logs[name] = (epoch, oldest, newest)
        stream = target.streams.logs
        subject = stream.subject(name_hash(name))
        lead_ms = self._store.lead_ms
        start = LogPoint(oldest, start_position, max(0, oldest_ms + lead_ms))
        end = LogPoint(newest + 1, end_position, last_ms and last_ms + lead_ms)
        empty = Block(name, epoch, defined_at + lead_ms / 1000, start, end)
        sequence = 0
        for block in self._blocks(row_id, empty):
            block.previous = sequence
            sequence = await target.append(stream, subject, block.encode(), sequence)
        target.counts["queues" if name.startswith(QUEUE) else "streams"] += 1

    def _blocks(self, log_id: int, empty: Block) -> Iterator[Block]:
        """Yield full blocks. A hole in the offsets ends a block, and the last one ends with the log."""
        target = self._target
        maximum = target.max_bytes - BLOCK_OVERHEAD_BYTES - len(empty.name.encode())
        block = replace(empty)
        batch: list[bytes] = []
        size = 0
        for record, encoded in self._records(log_id, empty.name.startswith(DELAYS)):
            if not empty.start.offset <= record.offset < empty.end.offset:
                continue
            if len(encoded) > maximum:
                target.fits(len(encoded), maximum, f"message {record.offset} of {quote(empty.name)}")
                continue
            is_full = len(batch) == MAX_CHUNK_RECORDS or size + len(encoded) > min(FULL_CHUNK_BYTES, maximum)
            if batch and (is_full or record.offset != block.end.offset + len(batch)):
                block.set_records(batch)
                yield block
                batch = []
            if not batch:
                block = replace(empty, end=LogPoint(record.offset, record.position, record.timestamp_ms))
                size = 0
            batch.append(encoded)
            size += len(encoded)
            target.counts["messages in queues and streams"] += 1
        if batch:
            block.set_records(batch)
            yield block
        if not batch or block.end != empty.end:
            yield empty

    def _records(self, log_id: int, is_delayed: bool) -> Iterator[tuple[Record, bytes]]:
        """Yield each record with its stored form, in which all times have become Unix times."""
        lead_ms = self._store.lead_ms
        for _, row in self._store.rows_of(Table.CHUNK, log_id):
            (chunk,) = row.blobs
            start = CHECKSUM.size + CHUNK_HEADER.size
            for record in decode_chunk(chunk, self._store.clock_offset):
                encoded = chunk[start : start + record.size]
                start += record.size
                if is_delayed and lead_ms:
                    encoded = _move_due(record.message, encoded, lead_ms / 1000)
                timestamp_ms = record.timestamp_ms + lead_ms
                expires_at = record.message.expires_at
                times = TIMES.pack(timestamp_ms, math.inf if expires_at is None else expires_at)
                yield record._replace(timestamp_ms=timestamp_ms), times + encoded[TIMES.size :]

    async def copy_client(self, row_id: int, row: Row) -> None:
        name, user_name, is_persistent, defined_at = row.values
        record = ClientRecord(defined_at + self._store.lead_ms / 1000, bool(is_persistent), user_name)
        for _, cursor in self._store.rows_of(Table.CURSOR, name):
            _, log_name, cursor_epoch, acked, outstanding = cursor.values
            if log_name not in self._logs:
                continue
            epoch, oldest, newest = self._logs[log_name]
            if cursor_epoch != epoch or acked > newest:
                record.cursors[log_name] = CursorRecord(epoch, oldest - 1, oldest)
            else:
                counts, next_offset, lanes = read_entries(json.loads(outstanding), acked)
                unacknowledged = {offset: Outstanding(count) for offset, count in counts.items()}
                record.cursors[log_name] = CursorRecord(
                    epoch, acked, next_offset, outstanding=unacknowledged, lanes=lanes
                )
        try:
            self._add_deliveries(name, record)
        except (LookupError, TypeError, ValueError, MqttError) as error:
            raise self._store.damage(Table.QUEUE_CLIENT, row_id, f"its session's state: {error!r}") from None
        target = self._target
        what = f"the cursors of {quote(name)}"
        if await target.put_if_fits(target.streams.shared, clients.KIND, name, record.encode(), what):
            target.counts["queue clients and groups"] += 1

    def _add_deliveries(self, client_id: str, record: ClientRecord) -> None:
        """Make the messages in flight outstanding, which a store leaves to `restore_feed`.

        A node resends only those under their Packet Identifiers.
        """
        state = self._store.session_state(client_id)
        if state is None:
            return
        for index, offset, _, _ in state["deliveries"]:
            subscription = state["subscriptions"][index]
            target, _ = parse_filter(subscription["filter"])
            cursor = record.cursors.get(target.log_name)
            if target.is_stream or cursor is None or cursor.epoch != subscription.get("epoch"):
                continue
            _, oldest, newest = self._logs[target.log_name]
            first = max(cursor.next_offset, oldest)
            if first <= offset <= min(newest, first + 2 * MAX_PACKET_ID):
                cursor.outstanding.update(dict.fromkeys(range(first, offset + 1), Outstanding(1)))
                cursor.next_offset = offset + 1
