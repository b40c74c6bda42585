"""Publish a request and wait for its answer."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable
from typing import Protocol

from broker.embedding.arguments import check_text
from broker.errors import ReasonCode
from broker.hook.login import REPLY_PREFIX
from broker.packet.message import Message
from broker.runtime.diagnostics import quote
from broker.runtime.futures import resolve
from broker.runtime.locks import KeyedLocks
from broker.topic.name import check_topic_name

DEFAULT_TIMEOUT_SECONDS = 10.0
ROUNDING_SECONDS = 0.01  # a request expires in whole seconds, rounded down so that no device acts on it late
MAX_TIMEOUT_SECONDS = 2**32 - 1  # the largest Message Expiry Interval


class Inbox(Protocol):
    """Live subscriptions without retained messages. Their messages go to `Requests.receive`."""

    async def listen(self, topic_filter: str) -> None:
        """Subscribe, unless the subscription exists."""

    def ignore(self, topic_filter: str) -> None: ...


class Requests:
    """The unanswered requests of one broker object. Use it in one event loop.

    Each request has a Response Topic of its own, so a device need not copy the Correlation Data. They share
    one subscription, because a change of subscriptions discards the broker's cached routes.
    """

    def __init__(self, inbox: Inbox, publish: Callable[[Message], Awaitable[int]]) -> None:
        self._inbox = inbox
        self._publish = publish
        self._prefix = f"{REPLY_PREFIX}{os.urandom(8).hex()}/"
        self._waiting: dict[str, asyncio.Future[Message]] = {}  # by the topic of the answer
        self._turns = KeyedLocks()

    def is_waiting(self, response_topic: str) -> bool:
        return response_topic in self._waiting

    def receive(self, message: Message) -> None:
        resolve(self._waiting.get(message.topic_name), message)

    async def request(self, message: Message, timeout: float, reply_topic: str | None) -> Message:
        """Implement `Broker.request`."""
        if isinstance(timeout, bool) or not isinstance(timeout, int | float):
            raise TypeError(f"timeout must be a number of seconds, got {timeout!r}")
        if not 0 < timeout <= MAX_TIMEOUT_SECONDS:
            raise ValueError(f"timeout must be a positive number of seconds, got {timeout!r}")
        if reply_topic is not None:
            check_text("reply_topic", reply_topic)
            check_topic_name(reply_topic)
            if reply_topic == message.topic_name:
                raise ValueError("reply_topic must differ from the topic, or the request would answer itself")
        token = os.urandom(12).hex()
        topic_name = reply_topic or self._prefix + token
        try:
            async with asyncio.timeout(timeout) as deadline, self._turns.lock(topic_name):
                remaining = (deadline.when() or 0) - asyncio.get_running_loop().time()
                properties = {
                    "correlation_data": token.encode(),
                    "message_expiry_interval": max(1, int(remaining + ROUNDING_SECONDS)),
                    **message.properties,
                    "response_topic": topic_name,
                }
                return await self._exchange(message.with_(properties=properties), topic_name, reply_topic)
        except TimeoutError:
            if not deadline.expired():
                raise
            advice = "" if reply_topic else "; an MQTT 3 device needs reply_topic="
            text = f"the request to {quote(message.topic_name)} got no answer within {timeout:g} s{advice}"
            raise TimeoutError(text) from None

    async def _exchange(self, message: Message, topic_name: str, reply_topic: str | None) -> Message:
        try:
            await self._inbox.listen(reply_topic or self._prefix + "+")
            answer: asyncio.Future[Message] = asyncio.get_running_loop().create_future()
            self._waiting[topic_name] = answer
            if await self._publish(message) == ReasonCode.NO_MATCHING_SUBSCRIBERS:
                raise TimeoutError(f"no client or handler has subscribed to {quote(message.topic_name)}")
            return await answer
        finally:
            self._waiting.pop(topic_name, None)
            if reply_topic is not None:
                self._inbox.ignore(reply_topic)
