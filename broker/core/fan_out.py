"""Queues one message for very many offline sessions in steps, so that other clients get turns.

The publisher's acknowledgement and its next packet wait for the last step. With a store, each step waits for
the commit of the previous one, which keeps the batches small. A later message on the same topic finishes the
fan-out first, so all sessions get a topic's messages in the same order.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from broker.errors import StoreError, StoreUnavailable
from broker.futures import fail, resolve
from broker.packet.message import Message
from broker.store.journal import Journal
from broker.topic.subscription import Subscription

SESSIONS_PER_STEP = 512


class FanOut:
    """The remaining deliveries of one message. Implements CommitWaiter and StallWaiter."""

    def __init__(
        self,
        message: Message,
        subscriptions: list[Subscription],
        deliver: Callable[[Message, Subscription], None],
        journal: Journal,
        unfinished: dict[str, FanOut],
    ) -> None:
        """Take the first step. The fan-out is listed in *unfinished*, by topic, until it takes the last."""
        self._message = message
        self._remaining = subscriptions[::-1]
        self._deliver = deliver
        self._journal = journal
        self._unfinished = unfinished
        self._batches: list[int] = []  # the uncommitted batches with its deliveries, oldest first
        self._loop = asyncio.get_running_loop()
        self.done: asyncio.Future[None] = self._loop.create_future()  # fails if a batch does
        unfinished[message.topic_name] = self
        self._step()

    def finish(self) -> None:
        """Make all remaining deliveries now."""
        self._deliver_next(len(self._remaining))

    def _step(self) -> None:
        if self._remaining and self._journal.has_store and not self._journal.ready:
            self._fail(StoreUnavailable(StoreError("the store is not open")))
        elif self._remaining:
            self._deliver_next(SESSIONS_PER_STEP)
            if not self._batches:
                self._loop.call_soon(self._step)
        elif not self._batches:
            resolve(self.done)

    def _deliver_next(self, count: int) -> None:
        journal = self._journal
        changes = journal.change_count
        while count and self._remaining:
            self._deliver(self._message, self._remaining.pop())
            count -= 1
        self._message.forget_frames()
        if not self._remaining:
            self._unlist()
        batch = journal.require_commit(changes, self._message.topic_name)
        if batch and not journal.answers_from_memory:
            self._batches.append(batch)
            journal.add_waiter(self)

    def _unlist(self) -> None:
        if self._unfinished.get(self._message.topic_name) is self:
            del self._unfinished[self._message.topic_name]

    def on_commit(self, number: int) -> bool:
        self._batches = [batch for batch in self._batches if batch > number]
        if not self._batches:
            self._loop.call_soon(self._step)
        return bool(self._batches)

    def on_stall(self) -> bool:
        return self.on_commit(self._batches[-1])

    def on_commit_failed(self, number: int, failure: Exception) -> bool:
        """Give up, and have the message refused. Sessions whose step has committed keep it."""
        if number < self._batches[0]:
            return True
        self._journal.revoke(self._message)
        self._fail(failure)
        return False

    def _fail(self, failure: Exception) -> None:
        self._remaining.clear()
        self._unlist()
        fail(self.done, failure)
