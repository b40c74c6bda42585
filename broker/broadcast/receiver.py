"""Pass each message to a handler, in order and at least once, on either back end."""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from enum import Enum, auto
from math import inf
from typing import Literal, TypeVar

from broker.broadcast.backend import BrokerStopped, Feed, FeedBacklog, LockLost, ReceiverActive, Start
from broker.broadcast.failures import FollowerPolicy, Turn
from broker.broadcast.retry import make_backoff, retry
from broker.queues.handlers.reports import HANGING_SECONDS, REJECTED_BY_OPERATOR, describe_exception
from broker.runtime.diagnostics import LogLimiter
from broker.runtime.refusals import is_rejectable
from broker.runtime.threads import wait_despite_cancellation
from broker.runtime.timing import monotonic, sleep

T = TypeVar("T")
OnError = Literal["skip", "retry", "stop"]
log = logging.getLogger("broker.broadcast")

LOCK_POLL_SECONDS = 0.25


class Outcome(Enum):
    DONE = auto()
    GIVEN_UP = auto()
    DELETED = auto()


@dataclass(eq=False, slots=True, kw_only=True)
class Receiver:
    """One call of `BroadcastQueue.follow`, which describes the options."""

    feed: Feed
    node: str
    handler: Callable[[int, bytes], object]
    on_error: OnError
    maximum_attempts: int | None
    on_gap: Callable[[int, int], object] | None
    on_reset: Callable[[int, int], object] | None
    on_skip: Callable[[], None]
    wait: float
    remaining: int | None
    warnings: LogLimiter = field(default_factory=lambda: LogLimiter(log))
    turn: Turn | None = None
    last_rejectable_number: int = 0  # up to here, an operator has made the next failure final
    _policy: FollowerPolicy = field(init=False)

    def __post_init__(self) -> None:
        self._policy = FollowerPolicy(self.feed, self._try_call)

    async def run(self, start: Start) -> None:
        try:
            await self._lock(start)
            while self.remaining != 0:
                try:
                    await self._receive(await retry(self.feed.poll))
                except LockLost:
                    log.warning("node %r lost its lock; locking again", self.node)
                    await self._lock("oldest")
        except BrokerStopped:
            pass
        finally:
            await _uninterrupted(self.feed.close())

    async def _lock(self, start: Start) -> None:
        self._policy.forget_witness()
        deadline = monotonic() + self.wait
        while True:
            try:
                return await retry(lambda: self.feed.lock(start))
            except LockLost:
                pass
            except ReceiverActive:
                if monotonic() >= deadline:
                    raise
            await sleep(LOCK_POLL_SECONDS)

    async def _receive(self, backlog: FeedBacklog) -> None:
        """Process *backlog*, returning early if it turns out to be outdated."""
        mark = backlog.mark
        if backlog.newest < mark:
            log.error(
                "the queue was reset: node %r has read up to %d, but the counter is %d; reading it again",
                self.node,
                mark,
                backlog.newest,
            )
            self._policy.forget_witness()
            self.last_rejectable_number = 0
            await _call(self.on_reset, mark, backlog.newest)
            await self._write_mark(backlog.oldest - 1)
            return
        if backlog.unread and backlog.oldest > mark + 1:
            gap = (mark + 1, backlog.oldest - 1)
            level = logging.WARNING if mark else logging.INFO
            log.log(level, "node %r missed numbers %d to %d, which are not stored", self.node, *gap)
            await _call(self.on_gap, *gap)
        for number in backlog.unread:
            if self.remaining == 0 or not await self._process(number) or not await self._write_mark(number):
                return
            if self.remaining is not None:
                self.remaining -= 1

    async def _process(self, number: int) -> bool:
        """Handle a message, or give it up. Return False if it has been deleted."""
        if self._policy.is_handled(number):
            return True
        limit = asyncio.timeout(None)
        turn = self.turn = Turn(number, limit)
        try:
            try:
                async with limit:
                    outcome = await self._call_until_decided(turn)
            except TimeoutError:
                if not limit.expired():
                    raise
                outcome = Outcome.GIVEN_UP
            if outcome is Outcome.GIVEN_UP:
                await self._set_aside(turn)
            return outcome is not Outcome.DELETED
        finally:
            self.turn = None

    async def _call_until_decided(self, turn: Turn) -> Outcome:
        """Call the handler as `on_error` directs."""
        number = turn.number
        attempts = self.maximum_attempts if self.on_error == "retry" else 1
        backoff = make_backoff()
        while (
            data := await retry(lambda: self.feed.read(number))
        ) is not None:  # each attempt needs the lock
            if (error := await self._try_call(number, data)) is None:
                self._policy.forget_witness()
                return Outcome.DONE
            if self.on_error == "stop":
                raise error
            turn.failures += 1
            turn.error = describe_exception(error)
            if turn.failures == attempts:
                log.error(
                    "node %r skipped message %d because its handler failed", self.node, number, exc_info=error
                )
                self.on_skip()
                return Outcome.DONE
            is_rejected = turn.is_recalled or (number <= self.last_rejectable_number and is_rejectable(error))
            if is_rejected or (attempts is None and await self._policy.is_to_blame(turn, error)):
                return Outcome.GIVEN_UP
            if turn.is_recalled:  # while later messages were tried
                return Outcome.GIVEN_UP
            text = "the handler of node %r failed on message %d, which is tried again"
            self.warnings.log(logging.WARNING, "failed", number, text, self.node, number, error=error)
            await sleep(0 if self._policy.has_witness else backoff.next_delay())
        return Outcome.DELETED

    async def _try_call(self, number: int, data: bytes) -> Exception | None:
        assert self.turn is not None
        self.turn.call_began_at = monotonic()
        try:
            await _call(self.handler, number, data)
        except Exception as error:
            return error
        finally:
            self.turn.call_began_at = inf
        return None

    async def _set_aside(self, turn: Turn) -> None:
        error = turn.error or REJECTED_BY_OPERATOR
        turn.is_set_aside = True
        is_kept = await retry(lambda: self.feed.set_aside(error))
        result = "made a dead letter of" if is_kept else "skipped"
        log.error("node %r %s message %d: %s", self.node, result, turn.number, error)
        self.on_skip()

    def recall(self, turn: Turn) -> None:
        """Give up the turn's message, unless a call that does not hang succeeds. Call this in its loop."""
        if turn is self.turn and not turn.is_set_aside and not turn.limit.expired():
            turn.is_recalled = True
            if not 0 <= monotonic() - turn.call_began_at < HANGING_SECONDS:
                turn.limit.reschedule(0)

    async def _write_mark(self, number: int) -> bool:
        # Cancellation waits for the current attempt, so that a clean stop repeats no message.
        return await retry(lambda: _uninterrupted(self.feed.write_mark(number)))


async def _call(callback: Callable[..., object] | None, *args: object) -> None:
    if callback is not None and inspect.isawaitable(result := callback(*args)):
        await result


async def _uninterrupted(work: Awaitable[T]) -> T:
    task = asyncio.ensure_future(work)
    try:
        await wait_despite_cancellation(task)
    except asyncio.CancelledError:
        if error := task.exception():
            log.warning("the receiver did not stop cleanly: %r", error)
        raise
    return task.result()
