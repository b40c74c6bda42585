"""Publish a request and wait for its answer."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from typing import Any, NamedTuple

from broker.app.reply_turns import Inbox, Interrupted, ReplyTurns
from broker.embedding.arguments import check_text
from broker.errors import BrokerError, ReasonCode
from broker.hook.login import REPLY_PREFIX
from broker.packet.message import Message
from broker.runtime.diagnostics import quote
from broker.runtime.futures import cancel_and_wait, resolve, start_task
from broker.runtime.locks import KeyedLocks
from broker.runtime.placeholders import warn_of_placeholder
from broker.runtime.timing import sleep
from broker.topic.name import check_topic_name

DEFAULT_TIMEOUT_SECONDS = 10.0
ROUNDING_SECONDS = 0.01  # a request expires in whole seconds, rounded down so that no device acts on it late
MAX_TIMEOUT_SECONDS = 2**32 - 1  # the largest Message Expiry Interval
# Of a request's time, for which it still expects its answer afterwards. A retry needs the rest of its own.
LATE_SHARE = 0.5
NO_ANSWER_ADVICE = (
    "; an MQTT 3 device needs reply_topic=. With an ACL file, a token or may_publish, the device must be "
    "allowed to write $reply/#, and a RemoteBroker to read it"
)
UNSEEN_DROP_ADVICE = (
    ". The broker's log says if the request was dropped, as one above the device's Maximum Packet Size is"
)
UNSENT_ADVICE = "; it was not sent, because an earlier request on that reply_topic still had its turn"


@dataclass(slots=True)
class Request:
    message: Message
    deadline: float  # in the event loop's time
    has_turn: bool = False
    drop: str = ""  # why a subscriber has missed it


class Exchange(NamedTuple):
    """A request that has been published."""

    request: Request
    correlation_data: bytes
    answer: asyncio.Future[Message]

    def is_named_by(self, message: Message) -> bool:
        return message.properties.get("correlation_data") == self.correlation_data


class Requests:
    """The unanswered requests of one broker object. Use it in one event loop.

    Each request has a Response Topic of its own, so a device need not copy the Correlation Data. They share
    one subscription, because a change of subscriptions discards the broker's cached routes.
    *publish* may raise Interrupted, after which the request begins again. *sees_all_drops* says that
    `record_drop` is called for every subscriber.
    """

    def __init__(
        self, inbox: Inbox, publish: Callable[[Message], Awaitable[int]], *, sees_all_drops: bool = False
    ) -> None:
        self._drop_advice = "" if sees_all_drops else UNSEEN_DROP_ADVICE
        self._inbox = inbox
        self._publish = publish
        self._prefix = f"{REPLY_PREFIX}{os.urandom(8).hex()}/"
        self._waiting: dict[str, Exchange] = {}  # by the topic of the answer
        self._late_waits: set[asyncio.Task[None]] = set()
        self._own_turns = KeyedLocks()
        self._shared_turns = ReplyTurns(inbox, publish)

    def is_waiting(self, response_topic: str) -> bool:
        return response_topic in self._waiting

    def receive(self, message: Message) -> None:
        if exchange := self._waiting.get(message.topic_name):
            is_unnamed = not message.properties.get("correlation_data")
            if is_unnamed or exchange.is_named_by(message) or message.topic_name.startswith(self._prefix):
                resolve(exchange.answer, message)
        self._shared_turns.receive(message)

    def record_drop(self, message: Message, explanation: str) -> None:
        """Keep the cause for the timeout's error. Another subscriber may still answer."""
        exchange = self._waiting.get(message.properties["response_topic"])
        if exchange and exchange.is_named_by(message):
            exchange.request.drop = explanation

    async def close(self) -> None:
        """Stop waiting for late answers."""
        if self._late_waits:
            await sleep(0)  # a task that is cancelled before its first step would not give up its turn
        await cancel_and_wait(list(self._late_waits))

    async def request(self, message: Message, timeout: float, reply_topic: str | None) -> Message:
        """Implement `Broker.request`."""
        if isinstance(timeout, bool) or not isinstance(timeout, int | float):
            raise TypeError(f"timeout must be a number of seconds, got {timeout!r}")
        if not 0 < timeout <= MAX_TIMEOUT_SECONDS:
            raise ValueError(f"timeout must be a positive number of seconds, got {timeout!r}")
        if reply_topic is not None:
            check_text("reply_topic", reply_topic)
            check_topic_name(reply_topic)
            warn_of_placeholder(reply_topic)
            if reply_topic == message.topic_name:
                raise ValueError("reply_topic must differ from the topic, or the request would answer itself")
        request = Request(message, asyncio.get_running_loop().time() + timeout)
        try:
            async with asyncio.timeout_at(request.deadline) as limit:
                while True:
                    with suppress(Interrupted):
                        return await self._ask(request, reply_topic)
        except TimeoutError:
            if not limit.expired():
                raise
            advice = self._explain_timeout(request, reply_topic)
            text = f"the request to {quote(message.topic_name)} got no answer within {timeout:g} s{advice}"
            raise TimeoutError(text) from None

    def _explain_timeout(self, request: Request, reply_topic: str | None) -> str:
        if request.drop:
            return f"; {request.drop}"
        if reply_topic is None:
            return NO_ANSWER_ADVICE + self._drop_advice
        return self._drop_advice if request.has_turn else UNSENT_ADVICE

    async def _ask(self, request: Request, reply_topic: str | None) -> Message:
        deadline = request.deadline
        if reply_topic is None:
            await self._inbox.listen(self._prefix + "+")
            return await self._exchange(request, self._prefix + os.urandom(12).hex())
        async with AsyncExitStack() as turn:
            await turn.enter_async_context(self._own_turns.lock(reply_topic))
            await turn.enter_async_context(self._shared_turns.take(reply_topic))
            request.has_turn = True
            turn.callback(self._inbox.ignore, reply_topic)
            await self._inbox.listen(reply_topic)
            late_until = deadline + LATE_SHARE * (deadline - asyncio.get_running_loop().time())
            exchange = start_task(self._exchange(request, reply_topic))
            try:
                return await asyncio.shield(exchange)
            except asyncio.CancelledError:
                task = start_task(self._await_late_answer(turn.pop_all(), exchange, late_until))
                self._late_waits.add(task)
                task.add_done_callback(self._late_waits.discard)
                raise

    async def _await_late_answer(
        self, turn: AsyncExitStack, exchange: asyncio.Task[Message], until: float
    ) -> None:
        """Keep the turn after a timeout or a cancellation, so that the next request gets its own answer."""
        with suppress(BrokerError, OSError):  # TimeoutError is an OSError
            async with turn, asyncio.timeout_at(until):
                await exchange

    async def _exchange(self, request: Request, topic_name: str) -> Message:
        """Call this when connected and subscribed, so that the expiry counts only the time that is left."""
        loop = asyncio.get_running_loop()
        message = request.message
        properties: dict[str, Any] = {
            "correlation_data": os.urandom(12).hex().encode(),
            "message_expiry_interval": max(1, int(request.deadline - loop.time() + ROUNDING_SECONDS)),
            **message.properties,
            "response_topic": topic_name,
        }
        answer: asyncio.Future[Message] = loop.create_future()
        self._waiting[topic_name] = Exchange(request, properties["correlation_data"], answer)
        try:
            if (
                await self._publish(message.with_(properties=properties))
                == ReasonCode.NO_MATCHING_SUBSCRIBERS
            ):
                raise TimeoutError(f"no client or handler has subscribed to {quote(message.topic_name)}")
            return (await answer).copy()
        finally:
            del self._waiting[topic_name]
