"""Lets the processes that use one `reply_topic` take turns, because its answers do not name their request.

MQTT has no lock, so the processes talk on a topic that stands for the `reply_topic`:

    TOKEN          The sender wants the turn. It begins if no objection arrives within a moment.
    TOKEN OTHER    The sender has or wants the turn, and objects to OTHER, which tries again later.

An objection that arrives after the request has begun makes both requests fail. Only a reader of the topic
knows the tokens, so a device that may merely write to `$reply/#` can hold up nobody.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from typing import Protocol

from broker.errors import BrokerError, MqttError
from broker.hook.login import REPLY_PREFIX
from broker.packet.message import Message
from broker.runtime.diagnostics import LogLimiter, quote
from broker.runtime.futures import start_task
from broker.runtime.timing import monotonic, sleep

log = logging.getLogger("broker.handlers")

TURN_PREFIX = REPLY_PREFIX + "turns/"
OBJECTION_SECONDS = 0.05  # in addition to two round trips
MAX_RETRY_SECONDS = 0.1
MAX_UNSENT_OBJECTIONS = 100
TOKEN_LENGTH = 24


class Interrupted(BrokerError):
    """The connection has ended, and with it the subscriptions of the Inbox."""


class Inbox(Protocol):
    """Live subscriptions without retained messages. Their messages go to `Requests.receive`."""

    async def listen(self, topic_filter: str) -> None:
        """Subscribe, unless the subscription exists."""

    def ignore(self, topic_filter: str) -> None: ...

    def may_have_subscribers(self, topic_name: str) -> bool: ...


@dataclass(slots=True)
class Claim:
    """One attempt to get the turn."""

    token: bytes = field(default_factory=lambda: os.urandom(TOKEN_LENGTH // 2).hex().encode())
    is_heard: bool = False  # its own notice has come back, or was not needed
    has_begun: bool = False
    is_opposed: bool = False
    has_objected: bool = False


class ReplyTurns:
    """The caller has at most one turn for each `reply_topic` at a time."""

    def __init__(self, inbox: Inbox, publish: Callable[[Message], Awaitable[int]]) -> None:
        self._inbox = inbox
        self._publish = publish
        self._claims: dict[str, Claim] = {}  # by the topic of their notices
        self._contested: set[str] = set()  # topics on which another process has had to wait
        self._objections: set[asyncio.Task[None]] = set()
        self._warnings = LogLimiter(log)

    @asynccontextmanager
    async def take(self, reply_topic: str) -> AsyncIterator[None]:
        """Wait for the turn. Afterwards, raise BrokerError if another process has had it too."""
        import hashlib  # a plain broker does not load it

        topic_name = TURN_PREFIX + hashlib.sha256(reply_topic.encode()).hexdigest()[:32]
        try:
            claim = await self._claim(topic_name)
            claim.has_begun = True
            yield
        finally:
            latest = self._claims.pop(topic_name, None)
            if latest is not None and latest.has_objected:
                self._contested.add(topic_name)
            self._inbox.ignore(topic_name)
        if claim.is_opposed:
            raise BrokerError(
                f"the answer on {quote(reply_topic)} may belong to a request of another process, "
                "which used the same reply_topic at the same time"
            )
        if not claim.is_heard:
            text = "requests of other processes can get the same answer on %s: let this login use %s#"
            self._warnings.log(logging.WARNING, "alone", "", text, quote(reply_topic), TURN_PREFIX)

    async def _claim(self, topic_name: str) -> Claim:
        if topic_name in self._contested:  # the other process comes first
            self._contested.remove(topic_name)
            await sleep(MAX_RETRY_SECONDS)
        is_alone = not self._inbox.may_have_subscribers(topic_name)
        while True:
            claim = self._claims[topic_name] = Claim(is_heard=is_alone)
            with suppress(MqttError):  # the login may not use the topic
                await self._inbox.listen(topic_name)
                if not is_alone:
                    sent_at = monotonic()
                    await self._publish(Message(topic_name, claim.token, 1))
                    await sleep(OBJECTION_SECONDS + 2 * (monotonic() - sent_at))
            if not claim.is_opposed:
                return claim
            await sleep(MAX_RETRY_SECONDS * os.urandom(1)[0] / 255)

    def receive(self, message: Message) -> None:
        claim = self._claims.get(message.topic_name)
        sender, _, opposed = message.payload.partition(b" ")
        if claim is None or len(sender) != TOKEN_LENGTH:
            return
        if sender == claim.token:
            claim.is_heard = True
            return
        if not opposed:
            is_objecting = claim.has_begun or not claim.is_opposed
        elif opposed == claim.token:
            is_objecting = claim.has_begun and not claim.is_opposed  # the sender's request is in doubt too
            claim.is_opposed = True
        else:
            return
        if is_objecting and len(self._objections) < MAX_UNSENT_OBJECTIONS:
            claim.has_objected = True
            task = start_task(self._object(message.topic_name, claim.token + b" " + sender))
            self._objections.add(task)
            task.add_done_callback(self._objections.discard)

    async def _object(self, topic_name: str, payload: bytes) -> None:
        with suppress(BrokerError):  # the request then fails too, or reports it
            await self._publish(Message(topic_name, payload))
