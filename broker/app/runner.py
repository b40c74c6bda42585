"""Run one handler on the messages of its queue: in order within a topic, and concurrently across topics.

Messages that have been read wait in the lane of their topic. Only the first message of a lane is handled, so
one that waits for a retry holds up its own topic and no other.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Protocol

from broker.app.conversion import InvalidValue
from broker.app.handler import Handler
from broker.auth.workers import Workers
from broker.embedding.payloads import encode_result
from broker.errors import BrokerError
from broker.packet.message import Message
from broker.runtime.backoff import Backoff
from broker.runtime.diagnostics import LogLimiter, quote
from broker.runtime.futures import cancel_and_wait, fail, resolve
from broker.runtime.timing import sleep

log = logging.getLogger("broker.handlers")

RETRY_DELAYS = Backoff(first=1.0, maximum=30.0)
RESUBSCRIBE_SECONDS = 2.0


class Delivery(Protocol):
    """A QueueDelivery or a RemoteDelivery."""

    message: Message

    async def ack(self) -> bool: ...

    async def reject(self, requeue: bool) -> bool: ...

    async def _give_back(self) -> None: ...

    def _discard_if_outdated(self) -> bool: ...


class Session(Protocol):
    """A QueueSession or a RemoteSession."""

    async def __aenter__(self) -> object: ...

    async def __anext__(self) -> Delivery: ...

    async def close(self) -> None: ...


@dataclass(frozen=True, slots=True)
class Host:
    """What a runner needs from an embedded or a remote broker."""

    subscribe: Callable[[Handler], Session]
    publish: Callable[..., Awaitable[object]]
    on_failure: Callable[[str, BaseException], None]


@dataclass(eq=False, slots=True)
class Lane:
    """The unsettled messages of one topic."""

    topic_name: str
    deliveries: deque[Delivery] = field(default_factory=deque)
    failures: int = 0  # of the first message
    successes_before: int = 0  # the handler's count when that message first failed
    # The last message used up its attempts while other topics worked. Those behind it get one attempt each,
    # or they would pile up until the window had no room for other topics.
    is_failing: bool = False
    retry: asyncio.TimerHandle | None = None


class Runner:
    """Subscribes at once, and calls the handler between `resume` and `stop`.

    Attributes:
        subscribed: Gets the outcome of the first attempt to subscribe.
    """

    def __init__(self, handler: Handler, host: Host) -> None:
        self.handler = handler
        self._host = host
        self._loop = asyncio.get_running_loop()
        self._warnings = LogLimiter(log)
        self._workers = Workers(f"handler-{handler.name}", handler.concurrency)
        self._session: Session | None = None
        self._lanes: dict[str, Lane] = {}
        self._ready: deque[Lane] = deque()
        self._running: dict[Lane, asyncio.Task[None]] = {}
        self._successes = 0
        self._is_paused = True
        self._is_cancelling = False
        self.subscribed: asyncio.Future[None] = self._loop.create_future()
        self._reader = self._loop.create_task(self._read())

    @property
    def is_busy(self) -> bool:
        return bool(self._running)

    def resume(self) -> None:
        self._is_paused = False
        self._start_ready()

    async def stop(self, deadline: float) -> None:
        """Let the calls in progress finish until the loop's time is *deadline*, and give back the rest."""
        self._is_paused = True
        try:
            await cancel_and_wait([self._reader])
            if self._running:
                await asyncio.wait(self._running.values(), timeout=max(0, deadline - self._loop.time()))
        finally:
            interrupted = dict(self._running)
            self._is_cancelling = True
            if interrupted:
                text = "handler %s was still busy with %d messages at the stop; they stay in its queue"
                log.warning(text, self.handler.name, len(interrupted))
            await cancel_and_wait(interrupted.values())
            self._workers.stop()
            for lane in self._lanes.values():
                if lane.retry is not None:
                    lane.retry.cancel()
                for delivery in list(lane.deliveries)[lane in interrupted :]:
                    await delivery._give_back()
            await self._close_session()

    # ---- reading

    async def _read(self) -> None:
        while True:
            try:
                session = self._session = self._host.subscribe(self.handler)
                await session.__aenter__()
                resolve(self.subscribed)
                while True:
                    self._add(await anext(session))
            except StopAsyncIteration:
                return
            except BrokerError as error:
                if self.subscribed.done() or not self._is_paused:
                    text = "handler %s cannot read its queue, and keeps trying: %s"
                    self._warnings.log(logging.ERROR, "read", "", text, self.handler.name, error)
                fail(self.subscribed, error)
            await self._close_session()
            await sleep(RESUBSCRIBE_SECONDS)

    async def _close_session(self) -> None:
        if self._session is not None:
            await self._session.close()
            self._session = None

    def _add(self, delivery: Delivery) -> None:
        topic_name = delivery.message.topic_name
        lane = self._lanes.get(topic_name)
        if lane is not None:
            lane.deliveries.append(delivery)
            return
        lane = self._lanes[topic_name] = Lane(topic_name)
        lane.deliveries.append(delivery)
        self._make_ready(lane)

    # ---- scheduling

    def _make_ready(self, lane: Lane) -> None:
        lane.retry = None
        self._ready.append(lane)
        self._start_ready()

    def _start_ready(self) -> None:
        while self._ready and len(self._running) < self.handler.concurrency and not self._is_paused:
            lane = self._ready.popleft()
            while lane.deliveries and lane.deliveries[0]._discard_if_outdated():
                lane.deliveries.popleft()
                lane.failures = 0
            if lane.deliveries:
                self._running[lane] = self._loop.create_task(self._handle_first(lane))
            else:
                del self._lanes[lane.topic_name]

    async def _handle_first(self, lane: Lane) -> None:
        delivery = lane.deliveries[0]
        try:
            succeeded = await self._attempt(lane, delivery.message)
            if succeeded is not None:
                with suppress(BrokerError):  # the session has ended, so the message comes again
                    await (delivery.ack() if succeeded else delivery.reject(requeue=False))
        finally:
            del self._running[lane]
        if succeeded is None:
            delay = RETRY_DELAYS.full_delay(lane.failures)
            lane.retry = self._loop.call_later(delay, self._make_ready, lane)
        else:
            lane.deliveries.popleft()
            lane.failures = 0
            if lane.deliveries:
                self._ready.append(lane)
            else:
                del self._lanes[lane.topic_name]
        self._start_ready()

    # ---- calling

    async def _attempt(self, lane: Lane, message: Message) -> bool | None:
        """Return True to acknowledge the message, False to make it a dead letter, and None to retry it."""
        handler = self.handler
        try:
            try:
                arguments = handler.arguments(message)
            except InvalidValue as error:
                text = "the message on %s does not fit handler %s, and is a dead letter: %s"
                subject = (lane.topic_name, error.path)
                self._warnings.log(
                    logging.WARNING, "invalid", subject, text, quote(lane.topic_name), handler.name, error
                )
                return False
            result = await handler.function.call(arguments, self._workers)
        except (KeyboardInterrupt, GeneratorExit):
            raise
        except BaseException as error:  # such as a CancelledError or SystemExit of the handler's own
            if self._is_cancelling or _is_loop_closing(error, self._reader):
                raise
            return None if self._count_failure(lane, error) else False
        self._successes += 1
        lane.is_failing = False
        if result is not None and "response_topic" in message.properties:
            await self._answer(message, result)
        return True

    def _count_failure(self, lane: Lane, error: BaseException) -> bool:
        """Report the error. Return True if the message has attempts left."""
        handler = self.handler
        if not lane.failures:
            lane.successes_before = self._successes
        lane.failures += 1
        may_retry = lane.failures < handler.attempts and not lane.is_failing
        if not may_retry and self._successes > lane.successes_before:
            lane.is_failing = True
        outcome = "it is tried again" if may_retry else "it is a dead letter"
        self._warnings.log(
            logging.ERROR, may_retry, lane.topic_name,
            "handler %s failed on the message on %s (attempt %d of %d); %s",
            handler.name, quote(lane.topic_name), lane.failures, handler.attempts, outcome, error=error,
        )  # fmt: skip
        self._host.on_failure(f"handler {handler.name}", error)
        return may_retry

    async def _answer(self, request: Message, result: Any) -> None:
        """Publish the result. A failure is only reported, because the handler has done its work."""
        topic_name = request.properties["response_topic"]
        correlation = request.properties.get("correlation_data")
        properties = None if correlation is None else {"correlation_data": correlation}
        try:
            await self._host.publish(topic_name, encode_result(result), qos=1, properties=properties)
        except Exception as error:
            text = "cannot send the result of handler %s to %s: %s"
            self._warnings.log(logging.ERROR, "answer", "", text, self.handler.name, quote(topic_name), error)
            self._host.on_failure(f"handler {self.handler.name}", error)


def _is_loop_closing(error: BaseException, reader: asyncio.Task[None]) -> bool:
    """Return True if the error comes from `asyncio.run`, which cancels all tasks."""
    return isinstance(error, asyncio.CancelledError) and (reader.done() or reader.cancelling() > 0)
