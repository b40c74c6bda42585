"""Applies the records of a stream once each and in order."""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager

from broker.cluster.connection import Stored
from broker.cluster.streams import Bounds, Stream
from broker.runtime.futures import resolve

MAX_BUFFERED_BYTES = 16 << 20  # further records are read from the stream when their turn comes
RECORD_OVERHEAD_BYTES = 300
REPUBLISH_WAIT_SECONDS = 0.05  # a record that is known to exist is fetched after this long


class Follower:
    """Takes the copies that NATS republishes, and reads the missing ones from the stream.

    Set *replaces_records* if a new record deletes the previous one of its subject.

    A wait with *is_reply* delays a reply to a client. It also ends while *apply* is `waiting_for_clients`,
    because a client may do nothing until it has its reply.
    """

    def __init__(
        self, stream: Stream, apply: Callable[[Stored], Awaitable[None]], replaces_records: bool = False
    ) -> None:
        self._stream = stream
        self._lease = stream.nats.lease
        self._apply = apply
        self._replaces_records = replaces_records
        self.gaps = 0
        self.reset()

    def reset(self) -> None:
        """Forget the state of an ended lease."""
        self.sequence = 0  # of the last applied record
        self.newest = 0  # the highest sequence that is known to exist
        self.bounds = Bounds(0, 0, 0)  # as of the latest `catch_up`
        self._buffer: dict[int, Stored] = {}
        self._buffered_bytes = 0
        self._complete_from = 0  # below this sequence, a replaced record may be missing without its successor
        self._reached = 0
        self._waiters: list[tuple[int, int, asyncio.Future[None]]] = []  # a heap
        self._replies: list[tuple[int, int, asyncio.Future[None]]] = []  # the same, with `is_reply`
        self._waits_for_clients = False
        self.replied_ahead = 0  # the highest sequence for which a reply has not waited
        self._waker: asyncio.Future[None] | None = None
        self._next_questions: dict[bool, asyncio.Future[None]] = {}  # by `is_reply`
        self._is_asking = False

    def start(self, after: int) -> None:
        self.sequence = self._reached = after
        self._discard_applied()
        self._lease.spawn(self._follow(), is_vital=True)

    def offer(self, stored: Stored) -> None:
        """Take a republished record."""
        sequence = stored.sequence
        self.newest = max(self.newest, sequence)
        is_new = sequence > self.sequence and sequence not in self._buffer
        if is_new and self._buffered_bytes < MAX_BUFFERED_BYTES:
            self._buffer[sequence] = stored
            self._buffered_bytes += len(stored.data) + RECORD_OVERHEAD_BYTES
        resolve(self._waker)

    # ---- waiting

    def notify_at(self, sequence: int, future: asyncio.Future[None], *, is_reply: bool = False) -> None:
        """Resolve *future* when the record with this sequence, which must exist, has been applied."""
        if sequence <= self._reached:
            resolve(future)
            return
        heapq.heappush(self._replies if is_reply else self._waiters, (sequence, id(future), future))
        if self._waits_for_clients:
            self._release_replies()
        if self.newest <= self.sequence:
            resolve(self._waker)
        self.newest = max(self.newest, sequence)

    @contextmanager
    def waiting_for_clients(self) -> Iterator[None]:
        """Let no reply wait for records during this block."""
        self._waits_for_clients = True
        self._release_replies()
        try:
            yield
        finally:
            self._waits_for_clients = False

    def _release_replies(self) -> None:
        while self._replies:
            sequence, _, future = heapq.heappop(self._replies)
            self.replied_ahead = max(self.replied_ahead, sequence)
            resolve(future)

    async def reach(self, sequence: int) -> None:
        future = self._lease.future()
        if not future.done():
            self.notify_at(sequence, future)
        await future

    async def catch_up(self, *, is_reply: bool = False) -> None:
        """Wait for all records that were stored before this call. Concurrent callers share a request."""
        self._lease.check(self._lease.node_id)
        if is_reply not in self._next_questions:
            self._next_questions[is_reply] = self._lease.future()
        if not self._is_asking:
            self._is_asking = True
            self._lease.spawn(self._ask(), is_vital=True)
        await asyncio.shield(self._next_questions[is_reply])

    async def _ask(self) -> None:
        while questions := self._next_questions:
            self._next_questions = {}
            self.bounds = await self._stream.wait_for_bounds(max(self.sequence, self.newest))
            for is_reply, question in questions.items():
                self.notify_at(self.bounds.last, question, is_reply=is_reply)
        self._is_asking = False

    # ---- following

    async def _follow(self) -> None:
        while True:
            if self.newest <= self.sequence:
                await self._sleep(None)
                continue
            if not self._buffer:
                await self._sleep(REPUBLISH_WAIT_SECONDS)
            if self.sequence + 1 in self._buffer:
                await self._apply(self._pop(self.sequence + 1))
                self.sequence += 1
                if self.sequence in self._buffer:  # it was republished again meanwhile
                    self._pop(self.sequence)
            else:
                await self._read_gap(min(self._buffer, default=self.newest + 1) - 1)
            self._release_waiters()

    async def _sleep(self, seconds: float | None) -> None:
        loop = asyncio.get_running_loop()
        self._waker = loop.create_future()
        timer = None if seconds is None else loop.call_later(seconds, resolve, self._waker)
        await self._waker
        if timer is not None:
            timer.cancel()

    async def _read_gap(self, end: int) -> None:
        if self.sequence:  # the initial load is not a gap
            self.gaps += 1
        async for stored in self._stream.read_known(self._stream.subjects, self.sequence + 1, end):
            await self._apply(stored)
            self.sequence = stored.sequence
            if not self._replaces_records:
                self._release_waiters()
        self.sequence = max(self.sequence, end)
        if self._replaces_records:
            self._complete_from = (await self._stream.bounds()).last
            self.newest = max(self.newest, self._complete_from)
        self._discard_applied()

    def _release_waiters(self) -> None:
        if self.sequence >= self._complete_from:
            self._reached = self.sequence
            for waiters in (self._waiters, self._replies):
                while waiters and waiters[0][0] <= self.sequence:
                    resolve(heapq.heappop(waiters)[2])

    def _pop(self, sequence: int) -> Stored:
        stored = self._buffer.pop(sequence)
        self._buffered_bytes -= len(stored.data) + RECORD_OVERHEAD_BYTES
        return stored

    def _discard_applied(self) -> None:
        for sequence in [each for each in self._buffer if each <= self.sequence]:
            self._pop(sequence)
