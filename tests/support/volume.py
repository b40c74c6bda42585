"""A real, small file system for a daemon under test. It needs no privileges and is private to the test."""

from __future__ import annotations

import contextlib
import errno
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

from tests.support.tools import require, require_tool


class Volume:
    """A tmpfs in a mount namespace of its own.

    A command that begins with `prefix` sees it at `folder`. The test sees the same files at `outside`.
    """

    def __init__(self, folder: Path, holder_pid: int) -> None:
        self.folder = folder
        self.outside = Path(f"/proc/{holder_pid}/root{folder}")
        self.prefix = ("nsenter", f"--target={holder_pid}", "--user", "--mount", "--preserve-credentials")
        self.prefix += (f"--wd={Path(__file__).parents[2]}",)

    @property
    def free_bytes(self) -> int:
        return shutil.disk_usage(self.outside).free

    def fill(self, leave_bytes: int = 0) -> None:
        """Take every free byte but *leave_bytes*, as another program would."""
        with (self.outside / "filler").open("ab", buffering=0) as file:
            try:
                while not leave_bytes or self.free_bytes > leave_bytes:
                    file.write(bytes(1 << 16))
            except OSError as error:
                if error.errno != errno.ENOSPC:
                    raise

    def free(self) -> None:
        """Give back what `fill` took."""
        (self.outside / "filler").unlink()


@contextlib.contextmanager
def small_volume(folder: Path, size: int = 40 << 20) -> Iterator[Volume]:
    """Mount *size* bytes on *folder*, which is created. Skip the test if the system does not allow that."""
    require_tool("unshare", install="util-linux")
    require_tool("nsenter", install="util-linux")
    folder = folder.resolve()
    folder.mkdir()
    script = 'mount -t tmpfs -o "size=$1" tmpfs "$2" && echo mounted && exec cat'
    command = ["unshare", "--map-root-user", "--mount", "sh", "-c", script, "sh", str(size), str(folder)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout is not None
        require(holder.stdout.readline(), "a kernel that allows user namespaces")
        yield Volume(folder, holder.pid)
