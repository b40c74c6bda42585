"""The result of `Broker.notes`."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial

from broker.runtime.threads import block_on_loop, runs_in_other_thread
from broker.store.notes import NoteStore, ScopedNotes


class ProgramNotes(ScopedNotes):
    """Forwards changes from other threads to the broker's event loop, which owns the journal."""

    def __init__(
        self, store: NoteStore, owner: str, broker_loop: Callable[[], asyncio.AbstractEventLoop | None]
    ) -> None:
        super().__init__(store, owner)
        self._broker_loop = broker_loop

    def put(self, key: str, value: bytes) -> None:
        self._change(partial(super().put, key, value))

    def delete(self, key: str) -> None:
        self._change(partial(super().delete, key))

    def _change(self, change: Callable[[], None]) -> None:
        if (loop := self._broker_loop()) and runs_in_other_thread(loop):
            block_on_loop(loop, change)
        else:
            change()
