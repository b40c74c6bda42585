"""Publish a request and wait for its answer."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable
from contextlib import suppress

from broker.app.reply_turns import Inbox, Interrupted, ReplyTurns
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
NO_ANSWER_ADVICE = (
    "; with topic permissions, the device must be allowed to write $reply/# and a RemoteBroker to read it, "
    "and an MQTT 3 device needs reply_topic="
)


class Requests:
    """The unanswered requests of one broker object. Use it in one event loop.

    Each request has a Response Topic of its own, so a device need not copy the Correlation Data. They share
    one subscription, because a change of subscriptions discards the broker's cached routes.
    *publish* may raise Interrupted, after which the request begins again.
    """

    def __init__(self, inbox: Inbox, publish: Callable[[Message], Awaitable[int]]) -> None:
        self._inbox = inbox
        self._publish = publish
        self._prefix = f"{REPLY_PREFIX}{os.urandom(8).hex()}/"
        self._waiting: dict[str, asyncio.Future[Message]] = {}  # by the topic of the answer
        self._own_turns = KeyedLocks()
        self._shared_turns = ReplyTurns(inbox, publish)

    def is_waiting(self, response_topic: str) -> bool:
        return response_topic in self._waiting

    def receive(self, message: Message) -> None:
        resolve(self._waiting.get(message.topic_name), message)
        self._shared_turns.receive(message)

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
        try:
            async with asyncio.timeout(timeout) as deadline:
                while True:
                    with suppress(Interrupted):
                        return await self._ask(message, deadline.when() or 0, reply_topic)
        except TimeoutError:
            if not deadline.expired():
                raise
            advice = "" if reply_topic else NO_ANSWER_ADVICE
            text = f"the request to {quote(message.topic_name)} got no answer within {timeout:g} s{advice}"
            raise TimeoutError(text) from None

    async def _ask(self, message: Message, deadline: float, reply_topic: str | None) -> Message:
        if reply_topic is None:
            await self._inbox.listen(self._prefix + "+")
            return await self._exchange(message, deadline, self._prefix + os.urandom(12).hex())
        async with self._own_turns.lock(reply_topic), self._shared_turns.take(reply_topic):
            try:
                await self._inbox.listen(reply_topic)
                return await self._exchange(message, deadline, reply_topic)
            finally:
                self._inbox.ignore(reply_topic)

    async def _exchange(self, message: Message, deadline: float, topic_name: str) -> Message:
        """Call this when connected and subscribed, so that the expiry counts only the time that is left."""
        loop = asyncio.get_running_loop()
        properties = {
            "correlation_data": os.urandom(12).hex().encode(),
            "message_expiry_interval": max(1, int(deadline - loop.time() + ROUNDING_SECONDS)),
            **message.properties,
            "response_topic": topic_name,
        }
        answer: asyncio.Future[Message] = loop.create_future()
        self._waiting[topic_name] = answer
        try:
            if (
                await self._publish(message.with_(properties=properties))
                == ReasonCode.NO_MATCHING_SUBSCRIBERS
            ):
                raise TimeoutError(f"no client or handler has subscribed to {quote(message.topic_name)}")
            return (await answer).copy()
        finally:
            del self._waiting[topic_name]
