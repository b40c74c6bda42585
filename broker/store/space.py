"""Measures the store's use of its volume."""

from __future__ import annotations

import os
import shutil
import sqlite3

from broker.store.budget import DiskSpace

MAX_HEADROOM_BYTES = 64 << 20


def measure(path: str, db: sqlite3.Connection, disk: DiskSpace) -> None:
    """Update *disk* for the store at *path*. Raise OSError or sqlite3.Error."""
    page_bytes, pages, free_pages = db.execute(
        "SELECT * FROM pragma_page_size, pragma_page_count, pragma_freelist_count"
    ).fetchone()
    volume = shutil.disk_usage(os.path.dirname(path))
    headroom = min(volume.total // 8, MAX_HEADROOM_BYTES) * 3 // 2
    disk.file_bytes = os.path.getsize(path) + os.path.getsize(path + "-wal")
    disk.used_bytes = (pages - free_pages) * page_bytes
    disk.free_bytes = max(0, volume.free + disk.file_bytes - disk.used_bytes - headroom)
