"""Makes acknowledgements wait until the message log has synced their messages.

Acknowledgements form *groups* that share a future. The newest group grows until the next sync ends, so the
number of futures follows the number of syncs, however many messages arrive.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable

from broker.errors import MqttError
from broker.hook.base import Hold
from broker.message_log.recorder import Recorder
from broker.runtime.futures import fail
from broker.store import stall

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

    def join(self) -> SyncGroup:
        """Return the group for the next message. Call `hold` once that is queued."""
        if not self._is_growing:
            self._groups.append(SyncGroup())
            self._is_growing = True
            if self._timer is None and self._on_stall is not None:
                self._check_later(self._recorder.synced, 0)
        return self._groups[-1]

    def hold(self) -> Hold:
        """Return a hold that ends when all queued records are synced."""
        group = self.join()
        group.last = self._recorder.next
        self._recorder.want(group.last)
        return group.hold

    def release(self, offset: int) -> None:
        """Release the acknowledgements before *offset*. Later messages wait for the next sync."""
        self._is_growing = False
        while self._groups and self._groups[0].last <= offset:
            self._groups.popleft().future.set_result(None)

    def refuse(self, error: MqttError) -> None:
        self._is_growing = False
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
