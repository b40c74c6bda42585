"""The result of `RemoteBroker.subscribe`."""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections.abc import Sequence
from typing import Any, Self

from broker.embedding.local import LocalSubscription
from broker.errors import BrokerError
from broker.outgoing.mqtt import OutgoingConnection
from broker.packet.message import Message
from broker.packet.packets import Publish, SubscribeRequest
from broker.queues.remote_links import NO_RETAINED, Server, Subscriber
from broker.runtime.diagnostics import LogLimiter, quote
from broker.runtime.futures import cancel_and_wait, start_task
from broker.runtime.threads import await_in_loop
from broker.store.budget import ByteBudget
from broker.topic.subscription import Subscription

log = logging.getLogger("broker.handlers")

MAX_WAITING_BYTES = 256 * 2**20


def make_request(topic_filter: str, qos: int, retained: bool) -> SubscribeRequest:
    handling = 0 if retained and not topic_filter.startswith("$share/") else NO_RETAINED
    return SubscribeRequest(topic_filter, min(qos, 1), retain_as_published=True, retain_handling=handling)


class LiveSubscriber(Subscriber):
    """Acknowledges each message at once, and passes it to its *owner*."""

    def __init__(self, server: Server, request: SubscribeRequest, owner: RemoteSubscription) -> None:
        super().__init__(server, owner.client_id, [])
        self._request = request
        self._subscription = Subscription(request.topic_filter, request.qos)
        self._owner = owner

    def _make_request(self, topic_filter: str) -> SubscribeRequest:
        return self._request

    def _accept(self, connection: OutgoingConnection, packets: Sequence[Any]) -> None:
        for each in packets:
            connection.acknowledge(each)
            if isinstance(each, Publish):
                message = Message(each.topic_name, each.payload, each.qos, each.retain, each.properties)
                self._owner.deliver(message, self._subscription)

    def _fail(self, error: BaseException) -> None:
        super()._fail(error)
        self._owner.end(error)


class RemoteSubscription(LocalSubscription):
    """Has a connection of its own in *loop*, so that overlapping filters and retained messages stay apart."""

    def __init__(self, loop: asyncio.AbstractEventLoop, request: SubscribeRequest, maximum: int) -> None:
        client_id = f"app-{secrets.token_hex(8)}"
        budget = ByteBudget(MAX_WAITING_BYTES)
        super().__init__(client_id, maximum, budget, self._report_drop, self._notify_end, lambda: loop)
        self._loop = loop
        self._request = request
        self._warnings = LogLimiter(log)
        self._error: BaseException | None = None
        self._has_ended = asyncio.Event()
        self.is_answered = asyncio.Event()  # the broker has granted it, or it has ended

    async def run(self, server: Server, timeout: float) -> None:
        """Keep the connection until the subscription ends."""
        subscriber = LiveSubscriber(server, self._request, self)
        opening = start_task(self._open(subscriber, timeout))
        try:
            await self._has_ended.wait()
        finally:
            await cancel_and_wait([opening])
            await subscriber.close()

    async def _open(self, subscriber: Subscriber, timeout: float) -> None:
        try:
            async with asyncio.timeout(timeout):
                await subscriber.add([self._request.topic_filter], [])
        except TimeoutError:
            self.end(ConnectionError(f"the broker could not be reached within {timeout:g} s"))
        except BrokerError as error:
            self.end(error)
        self.is_answered.set()

    def end(self, error: BaseException) -> None:
        """Let the reader get *error* after the waiting messages."""
        if not self._closing:
            self._error = error
            self.close()

    def _notify_end(self, subscription: LocalSubscription) -> None:
        self._has_ended.set()
        self.is_answered.set()

    def _report_drop(self, client_id: str, message: Message | None, reason: str) -> None:
        text = "%d messages of the subscription to %s are unread, so further ones are dropped"
        self._warnings.log(
            logging.WARNING, "full", "", text, self.waiting_count, quote(self._request.topic_filter)
        )

    def deliver(self, message: Message, subscription: Subscription) -> None:
        if not self._closed:
            super().deliver(message, subscription)

    def poll(self) -> Message | None:
        try:
            return super().poll()
        except StopAsyncIteration:
            if self._error is None:
                raise
            raise self._error from None

    async def __aenter__(self) -> Self:
        try:
            await await_in_loop(self._loop, self.is_answered.wait())
        except BaseException:
            self.close()
            raise
        if self._error is not None:
            raise self._error
        return self
