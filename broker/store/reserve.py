"""A file that holds disk space for the store, so that no other program can take it."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable
from typing import TypeVar

from broker.errors import StoreError
from broker.runtime import system
from broker.store.database import FILE_MAGIC, is_out_of_space
from broker.store.files import size_of

FIRST_RELEASE_BYTES = 128 << 10

T = TypeVar("T")


class Reserve:
    """The file `<store>-reserve`. Its contents mean nothing. Only the holder of the store's lock uses it."""

    def __init__(self, store_path: str) -> None:
        self._path = store_path + "-reserve"

    @property
    def size(self) -> int:
        return size_of(self._path)

    def check_contents(self) -> None:
        """Raise StoreError if a database has this name. Any other bytes may be what a power cut has left."""
        if not self.size:
            return
        with contextlib.suppress(OSError), open(self._path, "rb") as file:  # `resize` tolerates errors too
            if file.read(len(FILE_MAGIC)) == FILE_MAGIC:
                raise StoreError(
                    f"{self._path}: contains data, but the store needs this name for its headroom; "
                    "move the file away"
                )

    def resize(self, size: int) -> bool:
        """Hold *size* bytes. If the volume is too full, hold what is left of it and return False."""
        try:
            held = self.size
            if held > size:
                os.truncate(self._path, size)
            elif held < size:
                system.allocate(self._path, size)
        except OSError as error:  # a failing disk is reported by the next commit
            return not is_out_of_space(error)
        return True

    def release(self, size: int) -> None:
        """Give *size* bytes back to the file system."""
        self.resize(max(0, self.size - size))

    def transfer(self, path: str, size: int) -> None:
        """Extend the file *path* to *size* bytes at the expense of the reserve, as far as that goes."""
        missing = size - size_of(path)
        if missing > 0:
            self.release(missing)
            with contextlib.suppress(OSError):
                system.allocate(path, size)

    def is_lack_of_space(self, error: Exception) -> bool:
        """Return True if a full volume or a quota caused *error*.

        SQLite reports a quota like any other failed write, so an allocation has to tell them apart.
        """
        if getattr(error, "sqlite_errorname", "") != "SQLITE_IOERR_WRITE":
            return is_out_of_space(error)
        held = self.size
        fits = self.resize(held + FIRST_RELEASE_BYTES)
        self.resize(held)
        return not fits

    def spend_on(self, action: Callable[[], T], keep: int = 0) -> T:
        """Return `action()`. While that fails for lack of space, release more, down to *keep* bytes.

        Space is released in steps, because another program may take what the action does not use.
        """
        step = FIRST_RELEASE_BYTES
        while True:
            try:
                return action()
            except Exception as error:
                if not self.is_lack_of_space(error):
                    raise
                held = self.size
                self.release(max(0, min(step, held - keep)))
                if self.size >= held:
                    raise
                step *= 2
