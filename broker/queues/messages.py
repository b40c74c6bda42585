"""Build the messages that subscribers and dead-letter queues receive from log records."""

from __future__ import annotations

from broker.packet.message import Message
from broker.packet.properties import Place, properties_size, property_block
from broker.queue_storage import Log, Record
from broker.queues.names import QUEUE, dead_log_name

MAX_PRESET_BYTES = 4096  # presetting copies the payload, which only an MQTT 5 subscriber needs

Pairs = list[tuple[str, str]]


class MessageBuilder:
    """Adds the position of each record in one log as User Properties, after the publisher's own."""

    def __init__(self, log: Log, add_properties: bool) -> None:
        self._log_name = log.name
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
        if stored.properties or redelivered or dropped or record.size > MAX_PRESET_BYTES:
            _add_pairs(message, pairs)
            return message
        # The general encoder would cost more than the rest of the delivery.
        wire = b"\x26\0\x06offset\0%c%b%b" % (len(offset), offset.encode(), self._shared_wire)
        message.properties = {"user_property": pairs}
        message.preset(wire, record.size + self._properties_size)
        return message

    def _set_timestamp(self, timestamp_ms: int) -> None:
        text = str(timestamp_ms)
        self._timestamp_ms = timestamp_ms
        self._shared_pairs = [self._epoch, ("timestamp", text), *self._queue]
        encoded = b"\x26\0\x09timestamp\0%c%b" % (len(text), text.encode())
        self._shared_wire = self._encoded_epoch + encoded + self._encoded_queue


def dead_letter(queue: str, record: Record, reason: str) -> Message:
    """Return the copy of *record* for the dead-letter queue of *queue*.

    An ordinary topic is kept, so that `can_read` protects the copy as it does the original.
    """
    message = record.message.with_()
    if message.topic_name.startswith(QUEUE):
        message.topic_name = dead_log_name(queue)
    _add_pairs(message, [("dead-queue", queue), ("dead-index", str(record.offset)), ("dead-reason", reason)])
    return message


def _add_pairs(message: Message, pairs: Pairs) -> None:
    own = message.properties
    message.properties = {**own, "user_property": [*own.get("user_property", ()), *pairs]}


def _encode(pairs: Pairs) -> bytes:
    return property_block({"user_property": pairs}, Place.PUBLISH)
