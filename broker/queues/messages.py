"""Build the messages that subscribers get, and the copies of records that move between logs."""

from __future__ import annotations

import os
import zlib
from collections.abc import Sequence
from typing import NamedTuple

from broker.packet.message import ENCODED_TOPICS, Message
from broker.packet.properties import Place, properties_size, property_block
from broker.packet.wire import varint_bytes
from broker.queues.names import DELAY_PROPERTY, INTEGER, QUEUE, dead_log_name
from broker.queues.storage import Log, Record
from broker.queues.storage.copies import without_expiry
from broker.queues.storage.generations import Origin
from broker.runtime.store_time import StoreTime

MAX_PRESET_BYTES = 4096  # presetting copies the payload, which only an MQTT 5 subscriber needs
OFFSET_PAIR_BYTES = 11  # without the digits
BLOCK_LENGTHS = tuple(map(varint_bytes, range(400)))  # enough for the longest name of a queue

DEAD_FIELDS = ("dead-queue", "dead-index", "dead-reason", "dead-consumer")
DEAD_TIME = "dead-timestamp"  # only in a dead letter that has been moved
DEAD_ERROR = "dead-error"
# The broker's own notes on a stored record. Each is the last User Property, and no subscriber sees it.
RETRY = "$retry"
DUE = "$due"
# On the messages of handlers: the identity, the arrival in Unix milliseconds, the tags of the handlers that
# got it if there are several, and any User Name, with spaces between them. A log keeps no RETAIN flag, so
# that is one more tag. So are the microseconds of the arrival, which 0.6.0 did not record.
STAMP = "$stamp"
MICROSECONDS_TAG = ",+"
RETAIN_TAG = ",retain"
MAX_STAMP_BYTES = 65535

Pairs = list[tuple[str, str]]


class MessageBuilder:
    """Adds the position of each record in one log as User Properties, after the publisher's own."""

    def __init__(self, log: Log, add_properties: bool) -> None:
        self._log_name = log.name
        self._time = log.storage.time
        self._add_properties = add_properties
        self._epoch = ("epoch", log.epoch)
        self._queue = [("queue", log.name.removeprefix(QUEUE))] if log.name.startswith(QUEUE) else []
        self._encoded_epoch = _encode([self._epoch])
        self._encoded_queue = _encode(self._queue)
        typical = [("offset", str(log.newest)), self._epoch, ("timestamp", "0" * 13), *self._queue]
        self._timestamp_ms = -1
        self._shared_pairs: Pairs = []  # all but the offset, for records stored in that millisecond
        self._shared_wire = b""
        self._properties_size = properties_size({"user_property": typical})

    def build(self, record: Record, qos: int, redelivered: int, dropped: tuple[int, int] | None) -> Message:
        stored = record.message
        if stored.properties and (read_retry(stored) or _read_stamp(stored)):
            stored = without_pairs(stored, RETRY, STAMP)
        if stored.expires_at is not None and self._is_dead_letter(stored):
            stored = without_expiry(stored)  # releases up to 0.4.0 stored it with the job's deadline
        topic_name = self._log_name if stored.topic_name.startswith(QUEUE) else stored.topic_name
        message = Message(
            topic_name, stored.payload, qos, False, stored.properties, stored.client_id, stored.expires_at
        )
        if not self._add_properties:
            return message
        offset = str(record.offset)
        if record.timestamp_ms != self._timestamp_ms:
            self._set_timestamp(record.timestamp_ms)
        pairs = [("offset", offset), *self._shared_pairs]
        if redelivered:
            pairs.append(("redelivered", str(redelivered)))
        if dropped:
            pairs.append(("dropped", f"{dropped[0]}-{dropped[1]}"))
        if record.message.properties or redelivered or dropped or record.size > MAX_PRESET_BYTES:
            _add_pairs(message, pairs)
            return message
        # The general encoder would cost more than the rest of the delivery.
        wire = b"\x26\0\x06offset\0%c%b%b" % (len(offset), offset.encode(), self._shared_wire)
        message.properties = {"user_property": pairs}
        message.preset(wire, record.size + self._properties_size)
        return message

    def _is_dead_letter(self, stored: Message) -> bool:
        queues = (value for name, value in _pairs(stored) if name == "dead-queue")
        return self._log_name in map(dead_log_name, queues)

    def encode_run(self, records: list[Record], first_packet_id: int, is_v5: bool) -> bytes:
        """Return what `build` would give for first deliveries of plain records, as QoS 1 PUBLISH packets."""
        topic = ENCODED_TOPICS[self._log_name]
        parts: list[bytes] = []
        block = b"\0" if is_v5 else b""
        has_pairs = is_v5 and self._add_properties
        length = -1
        head = b""
        for packet_id, (offset, _, timestamp_ms, _, stored) in enumerate(records, first_packet_id):
            if has_pairs:
                if timestamp_ms != self._timestamp_ms:
                    self._set_timestamp(timestamp_ms)
                digits = b"%d" % offset
                size = OFFSET_PAIR_BYTES + len(digits) + len(self._shared_wire)
                block = b"%b\x26\0\x06offset\0%c%b%b" % (
                    BLOCK_LENGTHS[size], len(digits), digits, self._shared_wire,
                )  # fmt: skip
            payload = stored.payload
            if len(block) + len(payload) != length:
                length = len(block) + len(payload)
                head = b"\x32" + varint_bytes(len(topic) + 2 + length) + topic
            parts += (head, packet_id.to_bytes(2, "big"), block, payload)
        return b"".join(parts)

    def _set_timestamp(self, timestamp_ms: int) -> None:
        text = str(self._time.to_unix_ms(timestamp_ms))
        self._timestamp_ms = timestamp_ms
        self._shared_pairs = [self._epoch, ("timestamp", text), *self._queue]
        encoded = b"\x26\0\x09timestamp\0%c%b" % (len(text), text.encode())
        self._shared_wire = self._encoded_epoch + encoded + self._encoded_queue


def stamped(message: Message, unix_us: int, log_names: Sequence[str], user_name: str | None) -> Message:
    """Return the copy of a new message for the queues of these handlers."""
    tags = ",".join(map(_tag, log_names)) if len(log_names) > 1 else ""
    unix_ms, microseconds = divmod(unix_us, 1000)
    tags += f"{MICROSECONDS_TAG}{microseconds:03}"
    if message.retain:
        tags += RETAIN_TAG
    stamp = f"{os.urandom(12).hex()} {unix_ms} {tags}" + ("" if user_name is None else f" {user_name}")
    copy = message.with_()
    _add_pairs(copy, [(STAMP, stamp.encode()[:MAX_STAMP_BYTES].decode(errors="ignore"))])
    return copy


def _tag(log_name: str) -> str:
    return f"{zlib.crc32(log_name.encode()):08x}"


def _read_stamp(message: Message) -> list[str]:
    fields = dict(_pairs(message)).get(STAMP, "").split(" ", 3)
    return fields if len(fields) >= 3 and fields[1].isdecimal() and len(fields[1]) <= 14 else []


def _stamp_of(log: Log, record: Record) -> list[str]:
    """A record of version 0.4.0 has no stamp, so its position identifies it."""
    if stamp := _read_stamp(record.message):
        return stamp
    return [f"{log.stored_epoch}-{record.offset}", str(log.storage.time.to_unix_ms(record.timestamp_ms)), ""]


def with_stamp(log: Log, record: Record) -> Message:
    """Return a copy of a handler's message that keeps its identity in another log."""
    return with_pair(without_pairs(record.message, RETRY), STAMP, " ".join(_stamp_of(log, record)))


def was_appended_to(message: Message, log_name: str) -> bool:
    """Return True if that handler's queue also got the message when it was published."""
    stamp = _read_stamp(message)
    return bool(stamp) and _tag(log_name) in stamp[2] and read_retry(message) is None


def handler_message(log: Log, record: Record, qos: int, more: Pairs) -> Message:
    """Return the message for a handler's worker, with its position, identity, sender and flags."""
    stored = record.message
    identity, unix_ms, tags, *user_name = _stamp_of(log, record)
    pairs = [pair for pair in _pairs(stored) if pair[0] not in (RETRY, STAMP)]
    pairs += [("offset", str(record.offset)), ("epoch", log.epoch), ("timestamp", unix_ms)]
    pairs += [("queue", log.name.removeprefix(QUEUE)), ("message-id", identity), ("sender", stored.client_id)]
    pairs += [("sender-user", each) for each in user_name]
    if (microseconds := tags.partition(MICROSECONDS_TAG)[2][:3]).isdecimal():
        pairs.append(("microseconds", microseconds))
    if stored.qos != qos:
        pairs.append(("sender-qos", f"{stored.qos:d}"))
    if tags.endswith(RETAIN_TAG):
        pairs.append(("sender-retain", "true"))
    properties = {**stored.properties, "user_property": pairs + more}
    return Message(
        stored.topic_name, stored.payload, qos, False, properties, stored.client_id, stored.expires_at
    )


def delivery_fields(pairs: Pairs) -> dict[str, str]:
    """Return the broker's User Properties of a delivery. They come last, and begin with the offset."""
    own = {}
    for name, value in reversed(pairs):
        own[name] = value
        if name == "offset":
            break
    return own if "epoch" in own and INTEGER.fullmatch(own.get("offset", "")) else {}


def dead_letter(queue: str, record: Record, reason: str, consumer: str, error: str = "") -> Message:
    """Return the copy of *record* for the dead-letter queue of *queue*.

    An ordinary topic is kept, so that `can_read` protects the copy as it does the original.
    """
    message = without_expiry(without_pairs(record.message, RETRY, DEAD_ERROR))
    if message.topic_name.startswith(QUEUE):
        message.topic_name = dead_log_name(queue)
    _add_pairs(message, list(zip(DEAD_FIELDS, (queue, str(record.offset), reason, consumer), strict=True)))
    return with_pair(message, DEAD_ERROR, error) if error else message


def read_dead_letter(message: Message) -> tuple[Message, dict[str, str]]:
    """Return the original message without its expiry, and the User Properties that `dead_letter` added."""
    fields = {name: value for name, value in _pairs(message) if name in (*DEAD_FIELDS, DEAD_TIME, DEAD_ERROR)}
    return without_expiry(without_pairs(message, *fields)), fields


def withheld_job(message: Message) -> Message | None:
    """Return a dead letter under its job's topic, if a hook has failed for that topic.

    The hook may deny by raising, and must then protect the copy too.
    """
    fields = dict(_pairs(message))
    if fields.get("dead-reason") != "hook_failed" or not message.topic_name.startswith(QUEUE):
        return None
    return message.with_(topic_name=QUEUE + fields.get("dead-queue", ""))


def moved_dead_letter(record: Record, time: StoreTime) -> Message:
    """Return the copy for another dead-letter queue, which remembers when the job failed."""
    message = without_pairs(record.message)
    if DEAD_TIME not in dict(_pairs(message)):
        _add_pairs(message, [(DEAD_TIME, str(time.to_unix_ms(record.timestamp_ms)))])
    return message


class Retry(NamedTuple):
    consumer: str
    deliveries: int  # of the records that this one replaces
    origin: Origin | None  # unknown up to version 0.5.0


def retry_copy(message: Message, consumer: str, deliveries: int, origin: Origin | None = None) -> Message:
    """Return a copy that every reader of its queue skips, except *consumer*."""
    copy = without_pairs(message, RETRY)
    if origin is not None:  # under the same name, so that a node of 0.5.0 hides it from subscribers too
        _add_pairs(copy, [(RETRY, f"{origin.offset} {origin.generation}")])
    _add_pairs(copy, [(RETRY, f"{deliveries} {consumer}")])
    return copy


def read_retry(message: Message) -> Retry | None:
    pairs = _pairs(message)
    if not pairs or pairs[-1][0] != RETRY:
        return None
    deliveries, _, consumer = pairs[-1][1].partition(" ")
    return Retry(consumer, int(deliveries), _read_origin(pairs)) if INTEGER.fullmatch(deliveries) else None


def _read_origin(pairs: Pairs) -> Origin | None:
    if len(pairs) < 2 or pairs[-2][0] != RETRY:
        return None
    offset, _, generation = pairs[-2][1].partition(" ")
    return Origin(int(offset), generation) if INTEGER.fullmatch(offset) else None


def delayed(message: Message, due: float, log_names: Sequence[str]) -> Message:
    """Return the copy that waits for store time *due*, and is then appended to these logs."""
    copy = without_pairs(message, DELAY_PROPERTY)
    queues = ",".join(name.removeprefix(QUEUE) for name in log_names)
    _add_pairs(copy, [(DUE, f"{format_due(due)} {queues}")])
    return copy


def format_due(due: float) -> str:
    """The width is fixed, so that an import can change the time without moving the records after it."""
    return f"{due:014.3f}"


def read_delayed(message: Message) -> tuple[Message, float, list[str]]:
    """Return the arguments of `delayed`."""
    due, _, names = _pairs(message)[-1][1].partition(" ")
    return without_pairs(message, DUE), float(due), [QUEUE + name for name in names.split(",")]


def with_pair(message: Message, name: str, value: str) -> Message:
    """Return a copy in which this is the only User Property of its name."""
    copy = without_pairs(message, name)
    _add_pairs(copy, [(name, value)])
    return copy


def without_pairs(message: Message, *names: str) -> Message:
    """Return a copy without the User Properties of these names."""
    properties = dict(message.properties)
    if pairs := [pair for pair in properties.pop("user_property", ()) if pair[0] not in names]:
        properties["user_property"] = pairs
    return message.with_(properties=properties)


def _pairs(message: Message) -> Pairs:
    pairs: Pairs = message.properties.get("user_property", [])
    return pairs


def _add_pairs(message: Message, pairs: Pairs) -> None:
    own = message.properties
    message.properties = {**own, "user_property": [*own.get("user_property", ()), *pairs]}


def _encode(pairs: Pairs) -> bytes:
    return property_block({"user_property": pairs}, Place.PUBLISH)
