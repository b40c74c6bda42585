"""Makes acknowledgements wait until the message log has synced their messages.

Acknowledgements form *groups* that share a future. The newest group grows until the next sync ends, so the
number of futures follows the number of syncs, however many messages arrive. The group of a `Fleet` grows for
the fleet's delay instead, and only then asks for its sync.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable

from broker.errors import MqttError
from broker.hook.base import ClientInfo, Hold
from broker.message_log.recorder import Recorder
from broker.runtime.futures import fail
from broker.runtime.timing import monotonic
from broker.store import pacing, stall

STALL_CHECKS = 10  # in a row without progress. Counting them ignores a time in which the process was paused.


class SyncGroup:
    """Messages whose acknowledgements wait for the same sync."""

    __slots__ = ("future", "hold", "last")

    def __init__(self) -> None:
        self.future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.hold = Hold(acknowledgement=self.future)
        self.last = 0  # every record before this offset must be on the disk


class HeldAcks:
    """The groups that wait for *recorder*. *on_stall* is called if its disk stops answering meanwhile."""

    def __init__(self, recorder: Recorder, on_stall: Callable[[OSError], None] | None) -> None:
        self._recorder = recorder
        self._on_stall = on_stall
        self._groups: deque[SyncGroup] = deque()
        self._is_growing = False  # the last group takes further messages
        self._timer: asyncio.TimerHandle | None = None
        self.fleet = pacing.Fleet()
        self._delay_timer: asyncio.TimerHandle | None = None

    def join(self) -> SyncGroup:
        """Return the group for the next message. Call `hold` once that is queued."""
        if not self._is_growing:
            self._groups.append(SyncGroup())
            self._is_growing = True
            if self._timer is None and self._on_stall is not None:
                self._check_later(self._recorder.synced, 0)
        return self._groups[-1]

    def hold(self, publisher: ClientInfo | None = None) -> Hold:
        """Return a hold that ends when all queued records are synced.

        Name the *publisher* if nothing but its PUBACK waits. Otherwise the sync begins at once.
        """
        group = self.join()
        group.last = self._recorder.next
        if publisher is None:
            self.fleet.may_wait = False
        else:
            self.fleet.count_wait(id(publisher))
        if not self.fleet.may_wait:
            self._recorder.want(group.last)
        elif self._delay_timer is None:
            loop = asyncio.get_running_loop()
            self._delay_timer = loop.call_later(pacing.FLEET_DELAY_SECONDS, self._end_delay)
        return group.hold

    def _end_delay(self) -> None:
        self._recorder.want(self._recorder.next)
        self._close_group()

    def _close_group(self) -> None:
        if self._is_growing:
            self._is_growing = False
            self.fleet.batch_closed(monotonic())
        if self._delay_timer is not None:
            self._delay_timer.cancel()
            self._delay_timer = None

    def release(self, offset: int) -> None:
        """Release the acknowledgements before *offset*. Later messages wait for the next sync."""
        while self._groups and self._groups[0].last <= offset:
            self._groups.popleft().future.set_result(None)
        if not (self._groups and self.fleet.may_wait):
            self._close_group()

    def refuse(self, error: MqttError) -> None:
        self._close_group()
        while self._groups:
            fail(self._groups.popleft().future, error)
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _check_later(self, synced: int, checks: int) -> None:
        delay = stall.STALL_SECONDS / STALL_CHECKS
        self._timer = asyncio.get_running_loop().call_later(delay, self._check, synced, checks + 1)

    def _check(self, synced: int, checks: int) -> None:
        self._timer = None
        if not self._groups or self._on_stall is None:
            return
        if self._recorder.synced > synced:
            self._check_later(self._recorder.synced, 0)
        elif checks < STALL_CHECKS:
            self._check_later(synced, checks)
        else:
            self._on_stall(TimeoutError(f"the disk has not answered for {stall.STALL_SECONDS:g} s"))
