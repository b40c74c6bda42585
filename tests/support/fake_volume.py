"""A small volume for a broker in the test's own process."""

import errno
import os
from pathlib import Path

from broker.runtime import system

MIB = 1 << 20


class FakeVolume:
    """Reports that *free_bytes* were free before the stores in a folder took their part.

    The store keeps within the figures that it is told, so it never meets the end of the real volume.
    """

    def __init__(self, monkeypatch, free_bytes=None):
        self.free_bytes = free_bytes
        self._measure_real = system.volume_space
        self._allocate_real = system.allocate
        monkeypatch.setattr(system, "volume_space", self._measure)
        monkeypatch.setattr(system, "allocate", self._allocate)

    def _allocate(self, path, size):
        most = self._measure(os.path.dirname(path))[1] + (
            os.path.getsize(path) if os.path.exists(path) else 0
        )
        self._allocate_real(path, min(size, most))
        if size > most:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def _measure(self, folder):
        if self.free_bytes is None:
            return self._measure_real(folder)
        used = sum(os.path.getsize(file) for file in Path(folder).glob("*.db*"))
        return 64 * MIB, max(0, self.free_bytes - used)

    async def resize(self, machine, free_bytes):
        """Change the free space, or with None make it ample, and wait until the store knows."""
        self.free_bytes = free_bytes
        await machine.broker._core.journal.query(lambda store: store._headroom.measure(store._connection))
        await machine.broker.sweep()
