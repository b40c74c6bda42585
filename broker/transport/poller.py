"""Waits for the connections of the epoll engine, and reads those that are ready.

The event loop watches only the epoll descriptor, or waits on it directly; see loop.py.
"""

from __future__ import annotations

import asyncio
import logging
import select
from collections.abc import Callable
from functools import partial
from typing import Final, Protocol

from broker.runtime.timing import monotonic
from broker.transport.base import READ_BYTES, Peer
from broker.transport.descriptors import EngineDescriptors
from broker.transport.iteration import LoopIteration
from broker.transport.loop import MAX_EVENTS, DaemonLoop, DirectSelector, Ready

READ: Final = 0x1  # EPOLLIN, which exists only on Linux

# Reading a batch of connections before writing combines the replies into few writes. Without a limit, the
# broker and its clients would alternate instead of working in parallel.
BATCH_CONNECTIONS = 64
BATCH_BYTES = READ_BYTES
# Noting the end of a connection is cheap. When a crowd leaves, other clients' input is behind all of those.
MAX_DEPARTURE_POLLS: Final = 8
SAMPLED_WAKEUPS: Final = 512
RECENT_WAKEUPS: Final = 64  # the load is classified this often
# Polling for replies pays with a few clients that wait for each other. With a crowd it only burns CPU.
CROWD_CONNECTIONS: Final = 16  # distinct ones among the recent wake-ups
# Only a fleet is moderated. If fewer clients waited for their replies, moderation would limit their rate.
FLEET_CONNECTIONS: Final = 128  # distinct ones among the sampled wake-ups
MIN_READS_PER_INTERVAL: Final = 1.25  # with fewer, moderation would add more wake-ups than it saves

log = logging.getLogger(__name__)


class PolledConnection(Protocol):
    """The part of `EpollConnection` that the poller uses."""

    @property
    def peer(self) -> Peer: ...

    def receive(self) -> int: ...

    def handle_events(self, events: int) -> None: ...

    def abort(self) -> None: ...


def acquire_poller(loop: asyncio.AbstractEventLoop, iteration: LoopIteration) -> EpollPoller:
    """Return the poller of the listeners that share *iteration*. The caller must `release` it."""
    poller = iteration.poller
    if not isinstance(poller, EpollPoller) or poller.loop is not loop:
        poller = iteration.poller = EpollPoller(loop, iteration)
    poller.user_count += 1
    return poller


class EpollPoller:
    """An epoll object and its connections. It closes after its last listener and its last connection."""

    def __init__(self, loop: asyncio.AbstractEventLoop, iteration: LoopIteration) -> None:
        self.loop = loop
        self._iteration = iteration
        self._connections: list[PolledConnection | None] = []  # by descriptor, as those are small and dense
        self.user_count = 0  # listeners and connections
        self.epoll = select.epoll()
        self._poll: Callable[[], Ready] = partial(self.epoll.poll, 0, MAX_EVENTS)
        self.task_is_ready = False  # busy polling would delay that task
        self._wakers: list[int] = [-1] * (SAMPLED_WAKEUPS - RECENT_WAKEUPS)  # a descriptor for each wake-up
        self._recent_reads = 0
        self._classified_at = monotonic()
        self._serves_crowd = False
        self._serves_fleet = False
        self._selector: DirectSelector | None = None  # set if the loop waits on `epoll` directly
        self._moderator: DirectSelector | None = None  # the same, while wake-ups are moderated
        if isinstance(loop, DaemonLoop) and not loop.selector.has_direct_reader:
            loop.selector.set_direct_reader(self.epoll, self._handle_wakeup)
            self._selector = loop.selector
            self._extend_table(loop.selector.fileno())
        else:
            loop.add_reader(self.epoll.fileno(), self._on_readable)
        self._descriptors = EngineDescriptors(self.epoll, self._connections)

    def add(self, descriptor: int, connection: PolledConnection) -> None:
        """Serve a connection that the caller has registered with `epoll`."""
        self._extend_table(descriptor)
        self._connections[descriptor] = connection
        self.user_count += 1

    def _extend_table(self, descriptor: int) -> None:
        while descriptor >= len(self._connections):
            self._connections.append(None)

    def remove(self, descriptor: int) -> None:
        self._connections[descriptor] = None
        self.release()

    def release(self) -> None:
        """Close the epoll object if the caller was its last user."""
        self.user_count -= 1
        if self.user_count:
            return
        if self._iteration.poller is self:
            self._iteration.poller = None
        if self._selector is None:
            self.loop.remove_reader(self.epoll.fileno())
        else:
            self._selector.remove_direct_reader()
        self.epoll.close()

    def _on_readable(self) -> None:
        self._handle_wakeup(self._poll())

    def _handle_wakeup(self, ready: Ready) -> None:
        """Read the *ready* connections, then poll briefly if a reply is expected; see BusyPoller."""
        if ready:
            self._wakers.append(ready[-1][0])
            self._recent_reads += len(ready)
            if len(self._wakers) >= SAMPLED_WAKEUPS:
                self._classify_load()
        if self._serves_crowd:
            moderator = self._moderator
            if moderator is not None:
                moderator.delay_next_wakeup()
                self._iteration.expects_reply = False
            self._serve(ready, 0 if self._serves_fleet else BATCH_CONNECTIONS)
            if moderator is not None and self._iteration.expects_reply:
                moderator.end_delay()  # a subscriber would otherwise get one window in each interval
            return
        poller = self._iteration.busy_poller
        poller.record_wakeup()
        self.task_is_ready = False
        while ready:
            self._serve(ready, BATCH_CONNECTIONS)
            ready = () if self.task_is_ready or self.epoll.closed else poller.poll(self._poll)

    def _classify_load(self) -> None:
        """Choose how to wait for input, based on the latest wake-ups."""
        now = monotonic()
        self._serves_crowd = len(set(self._wakers[-RECENT_WAKEUPS:])) >= CROWD_CONNECTIONS
        self._serves_fleet = self._serves_crowd and len(set(self._wakers)) >= FLEET_CONNECTIONS
        self._moderator = None
        selector = self._selector
        if self._serves_fleet and selector is not None:
            elapsed = now - self._classified_at
            if self._recent_reads * selector.wakeup_interval > MIN_READS_PER_INTERVAL * elapsed:
                self._moderator = selector
        del self._wakers[:RECENT_WAKEUPS]
        self._recent_reads = 0
        self._classified_at = now

    def _serve(self, ready: Ready, left: int) -> None:
        """Read the *ready* connections, look for more until *left* have been read, and then write."""
        connections = self._connections
        room = BATCH_BYTES
        extra_polls = MAX_DEPARTURE_POLLS
        self._iteration.is_reading = True
        try:
            while ready:
                left -= len(ready)
                for descriptor, events in ready:
                    connection = connections[descriptor]
                    if connection is None:  # the event loop's own descriptor, or one that has just closed
                        self.task_is_ready = True
                        left = 0
                        continue
                    try:
                        if events == READ:
                            room -= connection.receive()
                        else:
                            connection.handle_events(events)
                    except Exception:
                        log.exception("%s: unexpected error, connection dropped", connection.peer.address)
                        connection.abort()
                if len(ready) == MAX_EVENTS and extra_polls and BATCH_BYTES - room < MAX_EVENTS:
                    extra_polls -= 1  # most had nothing to read, so they have ended
                    left = 1
                ready = self._poll() if left > 0 and room > 0 and not self.epoll.closed else ()
        finally:
            self._iteration.end()
