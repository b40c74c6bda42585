"""Fills a store, and watches it fail."""

from __future__ import annotations

import errno

from tests.system.faults.scene import Scene, Sender
from tests.system.faults.shim import Disk

SIZE = 4000  # bytes of a message: it fits into no room that happens to be left


class Trouble(Scene):
    """A scene on a disk that can fail."""

    def __init__(self, disk: Disk) -> None:
        settings = ("capacity.sys_interval=0.2", "limits.queue_full=refuse")
        super().__init__(disk.folder, *settings, environ=disk.environ())
        self.disk = disk
        self.start()

    def sender(self, topic_name: str = "t") -> Sender:
        return Sender(self.client(f"sender of {topic_name}"), topic_name, SIZE)

    def crash(self) -> None:
        """The next one has a disk that works."""
        self.disk.free()
        super().crash()

    def close(self) -> None:
        self.disk.free()
        super().close()


def fill(disk: Disk) -> None:
    """Refuse even the store's headroom. test_full_volume.py has the disk on which that helps."""
    disk.write_error = errno.ENOSPC
