"""The lock file and other file system operations of a store."""

from __future__ import annotations

import contextlib
import os
import re

from broker.errors import StoreError, StoreInUse
from broker.runtime import system
from broker.runtime.timing import monotonic, sleep_blocking
from broker.store.database import translate_errors

LOCK_TIMEOUT_SECONDS = 1.0  # gives a process that is exiting time to release the lock


def take_lock(path: str) -> int:
    """Lock the store until the returned descriptor is closed or the process ends.

    Raise StoreError if another process holds the lock.
    """
    path = os.path.realpath(path)
    name = path + "-lock"
    try:
        lock = system.open_file(name, os.O_RDWR | os.O_CREAT, 0o600)
    except OSError as error:
        raise StoreError(
            f"{path}: cannot be opened: {error.strerror} ({name}); choose a file in a folder that "
            "exists and may be written, with store.path"
        ) from None
    try:
        with translate_errors(path):
            _wait_for_lock(lock, path)
            _record_holder(lock)
    except BaseException:
        os.close(lock)
        raise
    return lock


def _wait_for_lock(lock: int, path: str) -> None:
    until = monotonic() + LOCK_TIMEOUT_SECONDS
    while not system.try_lock(lock):
        if monotonic() > until:
            holder = system.read_at(lock, 20, 0).decode(errors="replace").strip() or "unknown"
            raise StoreInUse(
                f"{path}: in use by process {holder}; stop it, or choose another file with store.path"
            )
        sleep_blocking(0.02)


def _record_holder(lock: int) -> None:
    """Write the process ID, which only improves an error message. Leave any other contents alone."""
    if not re.fullmatch(rb"[0-9\0]{0,10}", system.read_at(lock, 20, 0)):
        return
    try:
        os.ftruncate(lock, 0)
        system.write_at(lock, str(os.getpid()).encode(), 0)
    except OSError as error:
        if not system.is_out_of_space(error):
            raise


def size_of(path: str) -> int:
    """Return the size of a file, or 0 if it does not exist."""
    try:
        return os.path.getsize(path)
    except FileNotFoundError:
        return 0


def file_identity(path: str) -> tuple[int, int]:
    """Return the device and inode, which change when the file is replaced."""
    found = os.stat(path)
    return found.st_dev, found.st_ino


def create_if_missing(path: str) -> None:
    """Create an empty file that only its owner can read, and make sure that an empty file stays empty."""
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
    try:
        if not os.fstat(descriptor).st_size:  # an earlier start may have emptied it, and then failed to sync
            os.ftruncate(descriptor, 0)
            system.sync_file(descriptor)
    finally:
        os.close(descriptor)


def create_scratch(path: str) -> str:
    """Create the empty file that will become the store *path*, and return its name. Hold the store's lock."""
    name = path + "-pybroker-tmp"  # no operator would give this name to a copy
    with contextlib.suppress(FileNotFoundError):
        os.unlink(name)  # of an interrupted attempt
    os.close(system.open_file(name, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600))
    return name


def sync_folder(path: str) -> None:
    """Make the names in the folder of *path* survive a power loss."""
    system.sync_folder(os.path.dirname(path) or ".")
