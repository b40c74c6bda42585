"""Keeps a hook's calls to the broker in order with messages that a front end is batching."""

from __future__ import annotations

from collections.abc import Callable


class PendingMessages:
    """Calling this object routes the messages that hooks have allowed but that are still in a batch."""

    def __init__(self) -> None:
        self._flushers: list[Callable[[], None]] = []

    def register(self, flush: Callable[[], None]) -> None:
        self._flushers.append(flush)

    def __call__(self) -> None:
        for flush in self._flushers:
            flush()
