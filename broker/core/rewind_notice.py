"""Tells the operator of a single broker that its store has gone back in time."""

from __future__ import annotations

import logging
from collections.abc import Iterator

from broker.core.service import Problem, Service
from broker.core.state import Core
from broker.store.rewind import LISTED_SECONDS

log = logging.getLogger("broker.store")

NOTE_KEY = "$store/rewind"


class RewindNotice(Service):
    """Logs a rewind once, and lists it as a problem for a day, also across restarts."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._listed_at = 0

    async def load(self) -> None:
        core = self._core
        rewind = core.sessions.directory.rewind
        if rewind is None:
            return
        rewind_id, _, listed_at = (core.notes.get(NOTE_KEY) or b"").partition(b" ")
        if rewind_id == rewind.id.encode() and listed_at.isdigit():
            self._listed_at = int(listed_at)
        else:
            log.warning("%s", rewind.describe())
            self._listed_at = int(core.store_time.now())
            core.notes.put(NOTE_KEY, f"{rewind.id} {self._listed_at}".encode())

    def problems(self) -> Iterator[Problem]:
        rewind = self._core.sessions.directory.rewind
        if rewind is not None and self._core.store_time.now() - self._listed_at < LISTED_SECONDS:
            yield Problem(rewind.describe())
