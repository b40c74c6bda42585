"""Send a bridge's backlog over one connection."""

from __future__ import annotations

import asyncio
from contextlib import closing
from math import ceil
from typing import Any

from broker.bridge.backlog import RETAIN, Backlog
from broker.bridge.connection import Connection, RemoteSession
from broker.bridge.context import BridgeContext
from broker.config import Limits
from broker.diagnostics import quote
from broker.errors import MqttError, PacketTooLarge, ReasonCode
from broker.packet.message import Message
from broker.packet.packets import NO_PROPERTIES
from broker.packet.properties import Place, property_block, read_block
from broker.packet.wire import decode_text, varint_bytes
from broker.queue_storage import Reader, Record

PERMANENT_REFUSALS = {
    ReasonCode.NOT_AUTHORIZED: "not authorized",
    ReasonCode.TOPIC_NAME_INVALID: "invalid topic",
    ReasonCode.PAYLOAD_FORMAT_INVALID: "invalid or oversized payload",
}
MAX_GROUP_BYTES = 256 << 10  # PINGREQ waits behind a group, so it must pass a slow link in time


class Sender:
    """Sends a group of messages, waits for their acknowledgements, and continues with the next group."""

    def __init__(
        self, context: BridgeContext, backlog: Backlog, connection: Connection, session: RemoteSession
    ) -> None:
        self._context = context
        self._backlog = backlog
        self._connection = connection
        self._session = session
        self._maximum_packet_size = min(context.settings.maximum_packet_size, session.maximum_packet_size)
        # The loop mark can take a message over the limit, at which another pybroker disconnects.
        own_limit = context.core.config.limits.maximum_user_properties
        self._maximum_user_properties = max(own_limit, Limits().maximum_user_properties)
        self.caught_up = asyncio.Event()  # the messages from before this connection have been sent

    async def run(self) -> None:
        log = self._backlog.open()
        last_old_offset = log.newest
        window = min(self._context.settings.in_flight, self._session.receive_maximum)
        with closing(Reader(log, max(log.oldest, self._backlog.next_offset))) as reader:
            while True:
                if reader.position > last_old_offset:
                    self.caught_up.set()
                group: list[Record] = []
                for record in await reader.read(window):
                    if group and record.position - group[0].position >= MAX_GROUP_BYTES:
                        await self._send_group(group)
                        group = []
                    group.append(record)
                await self._send_group(group)
                await asyncio.sleep(0)  # nothing has yielded if every message was dropped

    async def _send_group(self, records: list[Record]) -> None:
        answers = [self._send(record) for record in records]
        for record, answer in zip(records, answers, strict=True):
            delay = 0.0
            while answer is not None and not self._settle(record.message, await answer):
                await asyncio.sleep(delay)
                delay = self._context.settings.retry_delay
                answer = self._send(record)
            self._backlog.next_offset = record.offset + 1

    def _settle(self, message: Message, reason: Any) -> bool:
        """Count the remote broker's answer. Return False if the message should be sent again."""
        context = self._context
        if not reason.is_failure:
            context.sent += 1
            return True
        is_permanent = reason.value in PERMANENT_REFUSALS
        cause = PERMANENT_REFUSALS.get(reason.value, f"{reason}; retrying")
        context.warn(
            "refused", f"the remote broker refused a message on {quote(message.topic_name)}: {cause}"
        )
        if is_permanent:
            context.drop(message, "bridge_refused")
        return is_permanent

    def _send(self, record: Record) -> asyncio.Future[Any] | None:
        """Publish the record, or drop it and return None."""
        context = self._context
        stored = record.message
        lifetime = None if stored.expires_at is None else stored.expires_at - context.core.clock()
        age = context.core.wall() - record.timestamp_ms / 1000
        if (lifetime is not None and lifetime <= 0) or 0 < context.settings.maximum_age < age:
            context.drop(stored, "expired")
            return None
        properties = context.mark(stored) if context.is_v5 else NO_PROPERTIES
        if properties is None:
            context.drop(stored, "bridge_loop")
            return None
        if lifetime is not None and context.is_v5:
            seconds = min(ceil(lifetime), properties.get("message_expiry_interval", ceil(lifetime)))
            properties = {**properties, "message_expiry_interval": seconds}
        retain = stored.client_id == RETAIN and context.settings.retain and self._session.retain_available
        qos = min(stored.qos, self._session.maximum_qos)
        message = Message(stored.topic_name, stored.payload, qos, retain, properties)
        try:
            self._check_sendable(message)
        except MqttError as error:
            context.warn("invalid", f"cannot send a message on {quote(message.topic_name)}: {error}")
            context.drop(stored, "bridge_refused")
            return None
        return self._connection.publish(message)

    def _check_sendable(self, message: Message) -> None:
        """Raise MqttError if the remote broker would disconnect, which would block the backlog."""
        context = self._context
        topic = message.topic_name.encode()
        decode_text(topic, context.is_strict)  # only the text of MQTT clients has been checked before
        size = 2 + len(topic) + (2 if message.qos else 0) + len(message.payload)
        if context.is_v5:
            block = property_block(message.properties, Place.PUBLISH)
            read_block(block, Place.PUBLISH, context.is_strict)
            if len(message.properties.get("user_property", ())) > self._maximum_user_properties:
                raise PacketTooLarge("too many User Properties (limits.maximum_user_properties)")
            size += len(varint_bytes(len(block))) + len(block)
        header_size = 1 + ceil(size.bit_length() / 7)
        if header_size + size > self._maximum_packet_size:
            raise PacketTooLarge(f"packets over {self._maximum_packet_size} bytes are too large")
