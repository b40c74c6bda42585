"""ClientIDs for persistent sessions: the same after a restart, and different for each running worker."""

from __future__ import annotations

import hashlib
import os
import socket
import sys
import tempfile
from collections.abc import Container, Iterator
from contextlib import contextmanager, suppress

from broker.errors import BrokerError

MAX_WORKERS = 256


@contextmanager
def claim_client_id(broker_name: str, group: str, taken: Container[str]) -> Iterator[str]:
    """Yield the host's name with the lowest number that no other worker has. Raise BrokerError.

    Each broker has its own numbers. Otherwise, workers that restart in another order would miss their
    sessions. The locks do not reach a worker with another temporary folder, or with another name for the
    same broker. *taken* has the known IDs of those.
    """
    digest = hashlib.sha256(broker_name.encode()).hexdigest()[:12]
    for number in range(MAX_WORKERS):
        client_id = f"{group}-{socket.gethostname()}-{number}"
        if client_id in taken:
            continue
        if (descriptor := _try_lock(f"pybroker-{digest}-{group}-{number}.lock")) is not None:
            try:
                yield client_id
            finally:
                os.close(descriptor)
            return
    raise BrokerError("cannot lock a file in the temporary folder; set TMPDIR to a folder that is writable")


def _try_lock(name: str) -> int | None:
    with suppress(OSError):
        flags = os.O_RDWR | os.O_CREAT | getattr(os, "O_NOFOLLOW", 0)
        descriptor = os.open(os.path.join(tempfile.gettempdir(), name), flags, 0o600)
        with suppress(OSError):
            if sys.platform == "win32":
                import msvcrt

                msvcrt.locking(descriptor, msvcrt.LK_NBLCK, 1)
            else:
                import fcntl

                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return descriptor
        os.close(descriptor)
    return None
