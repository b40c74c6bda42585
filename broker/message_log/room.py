"""Keeps the message log out of the disk space that the store and live traffic need."""

from __future__ import annotations

import errno
import os
from pathlib import Path

from broker.runtime import system
from broker.store.headroom import protected_bytes


class NoRoom(OSError):
    """The volume still has free space, but the log may not take it."""


def check_room(root: Path, store_path: str, size: int, is_paused: bool) -> None:
    """Raise NoRoom if *size* more bytes would take space that is protected for the store at *store_path*.

    A log that *is_paused* needs some more, so that it does not stop and resume with every write.
    """
    try:
        if os.stat(root).st_dev != os.stat(os.path.dirname(os.path.realpath(store_path))).st_dev:
            return
        volume_bytes, free = system.volume_space(root)
    except OSError:  # the write itself reports a missing folder
        return
    protected = protected_bytes(volume_bytes)
    if free - size < protected + (protected // 8 if is_paused else 0):
        reason = f"the volume is nearly full, and its last {protected} bytes are kept for the store"
        raise NoRoom(errno.ENOSPC, reason)
