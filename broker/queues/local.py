"""Queue and stream subscriptions of the embedding program."""

from __future__ import annotations

import asyncio
import functools
from collections import deque
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any, Generic, Self, TypeVar, cast

from broker.errors import BrokerError, LeaseLost
from broker.queues.arguments import queue_log_names
from broker.queues.consumer import Assignment, Member
from broker.queues.feed import Feed
from broker.queues.names import QUEUE, ReadOptions, Target, format_seconds, parse_start
from broker.queues.service import QueueService
from broker.runtime.threads import call_in_loop
from broker.runtime.timing import sleep

MESSAGES_PER_TURN = 100  # a program that never waits still lets the broker run after this many

Position = str | int | datetime
Method = TypeVar("Method", bound=Callable[..., Coroutine[Any, Any, Any]])
Item = TypeVar("Item", bound="StreamRecord")


class LeaseRevoked(LeaseLost):
    """The session ended because its node was cut off from the cluster. A new one can be opened."""


def in_broker_loop(method: Method) -> Method:
    """Make a coroutine method of an object with a `_service` callable from any thread."""

    @functools.wraps(method)
    async def forward(self: Any, *args: Any, **kwargs: Any) -> Any:
        return await self._service.in_loop(method(self, *args, **kwargs))

    return cast(Method, forward)


class StreamRecord:
    """A message with its position in a log.

    Attributes:
        message (Message): The stored message.
        offset (int): Its position, counted from 1.
        epoch (str): The epoch of the log.
        dropped: The offsets before this one that retention deleted undelivered, if any.
    """

    def __init__(self, assignment: Assignment) -> None:
        self.message = assignment.message.copy()
        self.offset = assignment.record.offset
        self.epoch = assignment.consumer.log.epoch
        self.dropped = assignment.dropped  # the first and last offset lost to retention before this one
        self._timestamp_ms = assignment.consumer.log.storage.time.to_unix_ms(assignment.record.timestamp_ms)

    @property
    def timestamp(self) -> datetime:
        """When the message was stored."""
        return datetime.fromtimestamp(self._timestamp_ms / 1000, UTC)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.message.topic_name!r} at {self.offset}>"


class QueueDelivery(StreamRecord):
    """A queue message to acknowledge, retry or reject. Its methods raise LeaseLost after its session's end.

    Attributes:
        queue (str): The name of the queue.
        index (int): The same as `offset`.
        redelivered (int): The number of earlier deliveries.
    """

    def __init__(self, assignment: Assignment, feed: LocalFeed) -> None:
        super().__init__(assignment)
        self.queue = assignment.consumer.log.name.removeprefix(QUEUE)
        self.index = self.offset
        self.redelivered = assignment.redelivered - assignment.unstarted  # the number of earlier deliveries
        self._assignment = assignment
        self._feed = feed
        self._service = feed.service

    def _check_open(self) -> None:
        if self._feed.is_closed:
            self._feed.check_lease()
            raise LeaseLost(f"this session of client {self._feed.client_id!r:.100} has ended")

    @in_broker_loop
    async def ack(self, *, durable: bool = False) -> bool:
        """Acknowledge the message. Return False if it was not outstanding.

        With *durable*, wait until the cursor is stored. After StoreUnavailable the call can be repeated.
        """
        self._check_open()
        was_outstanding = self._assignment.consumer.ack(self._assignment)
        if durable:
            await self._service.sync(self._assignment.consumer.log.name)
            self._feed.check_lease()
        return was_outstanding

    @in_broker_loop
    async def ack_all(self) -> None:
        """Acknowledge this message and the earlier ones of its queue. In a group, only this member's."""
        self._check_open()
        self._assignment.consumer.ack_all(self._assignment)

    @in_broker_loop
    async def reject(self, requeue: bool = True) -> bool:
        """Deliver the message again after `queues.reject_delay`, or else move it to `<queue>.dead`.

        Return False if it has been acknowledged or has timed out already.
        """
        self._check_open()
        return self._assignment.consumer.reject(self._assignment, requeue)

    @in_broker_loop
    async def retry(self, delay: float | timedelta | None = None) -> bool:
        """Deliver the message to this consumer again after *delay*, or else after `queues.reject_delay`.

        A *delay* survives a restart. A message whose Message Expiry Interval ends first is dropped.
        Return False if the message has been acknowledged or has timed out.
        """
        seconds = None if delay is None else float(format_seconds("delay", delay))
        self._check_open()
        return self._assignment.consumer.reject(self._assignment, True, seconds)

    @in_broker_loop
    async def extend(self) -> bool:
        """Start `ack_wait` again. Return False if the message has been acknowledged or has timed out."""
        self._check_open()
        return self._assignment.consumer.extend(self._assignment, self._assignment.member.ack_wait)


class LocalFeed(Feed):
    """The part of a Python subscription that lives in the broker's event loop."""

    def __init__(
        self, service: QueueService, client_id: str, ack_wait: float, is_internal: bool = False
    ) -> None:
        super().__init__(client_id)
        self.service = service
        self.is_closed = False
        self.is_finishing = False  # nothing more is read, but messages can still be answered
        self._has_lost_lease = False
        # A message waits here for its reader, so that cancelling a read from another thread loses nothing.
        self.taken: deque[Assignment] = deque()
        self._ack_wait = ack_wait
        self._is_internal = is_internal
        self._members: dict[str, Member] = {}  # by log name
        self._changed = asyncio.Event()
        self._reads = 0

    def notify(self) -> None:
        self._changed.set()

    async def add(self, targets: Sequence[Target], options: ReadOptions) -> None:
        membership = self.service.membership
        self.service.check_usable(any(target.log_name.startswith(QUEUE) for target in targets))
        resolved = await membership.prepare(self, targets, options)
        if self.is_closed:
            raise BrokerError("the subscription has ended; create a new one")
        members = [
            self._members.get(target.log_name)
            or Member(
                target, self.client_id, self.wake, ack_wait=self._ack_wait, is_internal=self._is_internal
            )
            for target in targets
        ]
        journal = self.service.core.journal
        changes = journal.change_count
        membership.join(self, list(zip(members, resolved, strict=True)))
        self._members.update((member.target.log_name, member) for member in members)
        self.service.on_stop.add(self.close)
        await journal.wait_committed(journal.require_commit(changes))

    def remove(self, log_name: str) -> None:
        if log_name in self._members:
            self.service.membership.leave(self._members.pop(log_name))

    def close(self) -> None:
        self.is_closed = True
        for log_name in tuple(self._members):
            self.remove(log_name)
        self.service.on_stop.discard(self.close)
        self.notify()

    def lease_lost(self) -> None:
        self._has_lost_lease = True
        self.close()

    def check_lease(self) -> None:
        if self._has_lost_lease:
            raise LeaseRevoked(f"this node lost the lease of client {self.client_id!r:.100}; subscribe again")

    async def fill(self) -> None:
        """Wait until `taken` has a message or the feed is closed."""
        self._reads += 1
        if self._reads % MESSAGES_PER_TURN == 0:
            await sleep(0)
        while not (self.taken or self.is_closed or self.is_finishing):
            assignment = self.take()
            if assignment is None:
                self._changed.clear()
                await self._changed.wait()
                continue
            if assignment.member.target.is_stream:
                assignment.consumer.ack(assignment)
            self.taken.append(assignment)


class LocalReader(Generic[Item]):
    """An async iterator that subscribes on entering `async with`, or else on its first read.

    Iteration ends when the subscription is closed or the broker stops. Cancelling a read loses nothing.
    """

    def __init__(self, feed: LocalFeed, targets: Sequence[Target], options: ReadOptions) -> None:
        self._feed = feed
        self._service = feed.service
        self._targets = targets
        self._options = options
        self._is_started = False

    def _wrap(self, assignment: Assignment) -> Item:
        raise NotImplementedError

    async def __aenter__(self) -> Self:
        if not self._is_started or self._feed.is_closed:
            self._is_started = True
            try:
                await self._service.in_loop(self._feed.add(self._targets, self._options))
            except BaseException:
                call_in_loop(self._service.loop, self._feed.close)
                raise
        return self

    async def __aexit__(self, *error: object) -> None:
        await self.close()

    @in_broker_loop
    async def close(self) -> None:
        """End the subscription."""
        self._feed.close()

    async def __anext__(self) -> Item:
        if not self._is_started:
            await self.__aenter__()
        feed = self._feed
        while not (feed.is_closed or feed.is_finishing):
            try:
                return self._wrap(feed.taken.popleft())
            except IndexError:
                pass
            try:
                await self._service.in_loop(feed.fill())
            except BrokerError:
                if not feed.is_closed:  # otherwise the broker's loop ended because it has stopped
                    raise
        feed.check_lease()
        raise StopAsyncIteration

    def __aiter__(self) -> AsyncIterator[Item]:
        return self if self._is_started else self._iterate_and_close()

    async def _iterate_and_close(self) -> AsyncIterator[Item]:
        async with self:
            async for item in self:
                yield item


class StreamSubscription(LocalReader[StreamRecord]):
    """An async iterator of StreamRecord and an async context manager. `Streams.subscribe` returns it."""

    def _wrap(self, assignment: Assignment) -> StreamRecord:
        return StreamRecord(assignment)


class QueueSession(LocalReader[QueueDelivery]):
    """An async iterator of QueueDelivery and an async context manager. `Queues.subscribe` returns it.

    After it has closed, its unacknowledged messages are delivered again to the next subscription.
    """

    def __init__(self, feed: LocalFeed, log_names: Sequence[str], group: str, options: ReadOptions) -> None:
        super().__init__(feed, [Target(name, group=group) for name in log_names], options)
        self._group = group

    def _wrap(self, assignment: Assignment) -> QueueDelivery:
        return QueueDelivery(assignment, self._feed)

    def finish(self) -> None:
        """End the iteration at its next step. Jobs that have been read can be answered until `close`."""
        self._feed.is_finishing = True
        call_in_loop(self._service.loop, self._feed.notify)

    @in_broker_loop
    async def add(
        self, queues: str | Iterable[str], *, start: Position | None = None, seek: Position | None = None
    ) -> None:
        """Read more queues in this session. With *seek*, this also moves the cursor of one being read."""
        options = ReadOptions(
            parse_start("start", start), parse_start("seek", seek), None, self._options.in_flight
        )
        await self._feed.add([Target(name, group=self._group) for name in queue_log_names(queues)], options)

    @in_broker_loop
    async def remove(self, queues: str | Iterable[str]) -> None:
        """Stop reading these queues. Their cursors stay."""
        for log_name in queue_log_names(queues):
            self._feed.remove(log_name)
