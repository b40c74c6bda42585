"""Pass each message to a handler, in order and at least once, on either back end."""

from __future__ import annotations

import asyncio
import inspect
import itertools
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Literal, TypeVar

from broker.broadcast.backend import BrokerStopped, Feed, FeedBacklog, LockLost, ReceiverActive, Start
from broker.broadcast.retry import make_backoff, retry
from broker.runtime.diagnostics import LogLimiter
from broker.runtime.threads import wait_despite_cancellation
from broker.runtime.timing import monotonic, sleep

T = TypeVar("T")
OnError = Literal["skip", "retry", "stop"]
log = logging.getLogger("broker.broadcast")

LOCK_POLL_SECONDS = 0.25


@dataclass(slots=True, kw_only=True)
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
        """Call the handler as `on_error` directs. Return False if the message has been deleted."""
        attempts = self.maximum_attempts if self.on_error == "retry" else 1
        backoff = make_backoff()
        for attempt in itertools.count(1):
            data = await retry(lambda: self.feed.read(number))  # each attempt needs the lock
            if data is None:
                return False
            try:
                await _call(self.handler, number, data)
                break
            except Exception as error:
                if self.on_error == "stop":
                    raise
                if attempt == attempts:
                    log.exception("node %r skipped message %d because its handler failed", self.node, number)
                    self.on_skip()
                    break
                text = "the handler of node %r failed on message %d, which is tried again"
                self.warnings.log(logging.WARNING, "failed", number, text, self.node, number, error=error)
                await sleep(backoff.next_delay())
        return True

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
