"""Detects a disk that has stopped answering."""

from __future__ import annotations

from typing import Final

from broker.errors import StoreError
from broker.runtime.timing import monotonic

STALL_SECONDS = 5.0  # a commit that takes longer counts as a failure until it ends
STALL_CHECK_SECONDS: Final = 0.1


class StallDetector:
    """Times one commit after the other. Call `check` at least every STALL_CHECK_SECONDS during a commit."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._writing_seconds = 0.0  # for which the event loop has seen the writer work on this commit
        self._checked_at = 0.0
        self.error: StoreError | None = None  # set while the commit is stalled

    def begin_commit(self) -> None:
        self._writing_seconds = 0.0
        self._checked_at = monotonic()

    def check(self) -> StoreError | None:
        """Return an error if the commit has now taken too long. Each stall is returned once."""
        if self.error is not None:
            return None
        now = monotonic()
        # A longer gap means that the process was not running, which is not the disk's fault.
        self._writing_seconds += min(now - self._checked_at, STALL_CHECK_SECONDS)
        self._checked_at = now
        if self._writing_seconds >= STALL_SECONDS:
            self.error = StoreError(f"{self._path}: the disk has not answered for {STALL_SECONDS:g} s")
        return self.error

    def end_stall(self) -> float:
        """Record that the stalled commit has ended, and return how many seconds it took."""
        self.error = None
        return STALL_SECONDS + monotonic() - self._checked_at
