"""Publish a bridge's incoming messages, and acknowledge each once it is stored."""

from __future__ import annotations

import asyncio
from collections import deque
from typing import Any, NamedTuple

from broker.bridge.connection import Connection, Received
from broker.bridge.context import BridgeContext, translate
from broker.core.receipt import Receipt
from broker.errors import (
    AcknowledgeOnly,
    MqttError,
    PacketTooLarge,
    QuotaExceeded,
    StoreUnavailable,
    TopicNameInvalid,
)
from broker.hook.base import Hold
from broker.hook.validation import future_error
from broker.packet.message import Message
from broker.packet.properties import Place, read_block, travelling
from broker.packet.wire import decode_text
from broker.store.journal import FutureWaiter
from broker.topic.name import check_topic_name


class Submitted(NamedTuple):
    """What the acknowledgement of a message waits for, and the message to revoke if that fails."""

    waits: list[asyncio.Future[Any]]
    message: Message | None = None


class Receiver:
    """Skips `Admission.admit`: the bridge's topic rules are its permissions."""

    def __init__(self, context: BridgeContext, connection: Connection) -> None:
        self._context = context
        self._connection = connection
        self._admission = context.core.admission
        self._publishing = context.core.publishing

    async def run(self) -> None:
        while True:
            pending = deque(await self._connection.receive())
            while (failure := await self._publish(pending)) is not None:
                self._context.warn("receive", f"cannot take incoming messages: {failure}; retrying")
                await asyncio.sleep(self._context.settings.retry_delay)
            await asyncio.sleep(0)

    async def _publish(self, pending: deque[Received]) -> BaseException | None:
        """Publish the messages in one commit. Remove those before the first failure, and return it."""
        submitted = []
        refusal = None
        try:
            for received in pending:
                submitted.append(await self._submit(received))
        except MqttError as error:
            refusal = error
        failure: BaseException | None = None
        for waits, message in submitted:
            if not all(future.done() for future in waits):
                await asyncio.wait(waits)
            if errors := list(filter(None, map(future_error, waits))):
                self._publishing.revoke(self._context.source, message)
                failure = errors[0]
            if failure is None:
                self._connection.acknowledge(pending.popleft())
                self._context.received += 1
        return failure or refusal

    async def _submit(self, received: Received) -> Submitted:
        """Route or drop one message. Raise MqttError if it should be tried again."""
        context = self._context
        remote = received.message
        try:
            decode_text(remote.topic_name.encode(), context.is_strict)
            properties = travelling(read_block(received.property_block, Place.PUBLISH, context.is_strict))
            message = self._local_message(remote.with_(properties=properties))
            if message is None:
                return Submitted([])
            context.core.flush_pending()
            result = self._publishing.commit(context.source, message)
            receipt = result if isinstance(result, Receipt) else await result
        except MqttError as refusal:
            if remote.qos and isinstance(refusal, QuotaExceeded | StoreUnavailable):
                raise
            self._publishing.report_refusal(context.source, remote, refusal)
            if not isinstance(refusal, AcknowledgeOnly):
                return Submitted([])
            receipt = self._publishing.duplicate_receipt()
        hold = receipt.hold or Hold()
        waits = [each for each in (hold.acknowledgement, hold.reading, receipt.throttle) if each is not None]
        if receipt.batch > context.core.journal.committed_batch:
            committed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            context.core.journal.add_waiter(FutureWaiter(receipt.batch, committed, None))
            waits.append(committed)
        return Submitted(waits, receipt.message)

    def _local_message(self, remote: Message) -> Message | None:
        """Return the message to publish, or None if it has looped. Raise MqttError."""
        context = self._context
        limits = context.core.config.limits
        target = translate(context.incoming_rules, remote.topic_name)
        if target is None:
            raise TopicNameInvalid("no [[bridges.topics]] lets this topic in")
        topic_name, _ = target
        check_topic_name(topic_name)
        self._admission.check_topic(topic_name)
        self._admission.check_payload(remote.payload, remote.properties)
        if len(remote.payload) > limits.maximum_packet_size:
            raise PacketTooLarge("the message is too large (limits.maximum_packet_size)")
        if 0 < limits.maximum_payload_size < len(remote.payload):
            raise PacketTooLarge("the payload is too large (limits.maximum_payload_size)")
        properties = context.mark(remote)
        retain = remote.retain and limits.retain_available
        if properties is None:
            if not (retain and remote.payload and translate(context.outgoing_rules, topic_name)):
                context.drop(remote, "bridge_loop")
                return None
            # Subscribing fetches the retained messages that this bridge sent. Take those that are missing.
            if context.core.hooks.store_retained.is_handled or context.core.retained.has_topic(topic_name):
                return None
            properties = remote.properties
        message = Message(
            topic_name, remote.payload, remote.qos, retain, properties, context.source.client_id
        )
        self._admission.start_expiry(message)
        return message
