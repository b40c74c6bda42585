"""Run programs in another Python: a simulation of macOS, or Windows CPython under Wine."""

import contextlib
import os
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

from tests.support.tools import require_tool

ROOT = Path(__file__).parents[3]
TIMEOUT_SECONDS = 100

# F_FULLFSYNC is the only working sync here, so code that calls os.fsync directly fails.
MACOS = """
import fcntl, os, select, socket

for module, prefixes in (
    (os, ("fdatasync", "pipe2", "eventfd", "sched_getaffinity", "posix_fa", "pidfd_open", "O_TMPFILE")),
    (select, ("epoll", "EPOLL")),
    (socket, ("SO_PEERCRED", "SOCK_NONBLOCK", "TCP_CORK", "TCP_KEEPIDLE", "TCP_QUICKACK", "TCP_USER")),
):
    for name in dir(module):
        if name.startswith(prefixes):
            delattr(module, name)

import importlib, selectors
importlib.reload(selectors)

def control(file, command, *args, control=fcntl.fcntl, fsync=os.fsync):
    return fsync(file) if command == fcntl.F_FULLFSYNC else control(file, command, *args)

fcntl.F_FULLFSYNC = 51
fcntl.fcntl = control
os.fsync = None
"""


@dataclass
class Python:
    """An interpreter that imports the package from this checkout."""

    command: list
    environ: dict

    @contextlib.contextmanager
    def start(self, *arguments):
        """Yield the running process, and kill it afterwards. Wine needs pipes for all three streams."""
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        command = [*self.command, *arguments]
        environ = os.environ | self.environ
        with subprocess.Popen(command, env=environ, text=True, errors="replace", **pipes) as process:
            try:
                yield process
            finally:
                process.kill()

    def run(self, *arguments, status=0):
        """Check the exit status, and return standard output followed by standard error."""
        with self.start(*arguments) as process:
            output = "".join(process.communicate(timeout=TIMEOUT_SECONDS))
        assert process.returncode == status, output
        return output


NATIVE = Python([sys.executable], {"PYTHONPATH": str(ROOT)})


def simulated_macos(folder):
    (folder / "sitecustomize.py").write_text(MACOS)
    python = Python([sys.executable], {"PYTHONPATH": f"{folder}{os.pathsep}{ROOT}"})
    assert python.run("-c", "import os; print(hasattr(os, 'fdatasync'), os.fsync)") == "False None\n"
    return python


@contextlib.contextmanager
def windows(folder):
    """Install Windows CPython and a Wine prefix in *folder*, and stop that prefix's server afterwards."""
    wine = require_tool("wine", install="wine wine64")
    server = require_tool("wineserver", install="wine wine64")
    create = [require_tool("micromamba"), "create", "-qy", "-p", folder / "python", "--platform", "win-64"]
    subprocess.run([*create, "--override-channels", "-c", "conda-forge", "python=3.11"], check=True)
    environ = {
        "WINEPREFIX": str(folder / "wine"),
        "WINEDEBUG": "-all",
        "WINEDLLOVERRIDES": "mscoree,mshtml,winemenubuilder.exe=",  # no downloads and no desktop entries
        "PYTHONPATH": f"Z:{ROOT}",
    }
    (folder / "wine").mkdir()
    try:
        # Started here, Wine's background programs do not inherit the pipes of a test.
        subprocess.run([server, "--persistent=60"], env=os.environ | environ, check=True)
        subprocess.run([wine, "wineboot"], env=os.environ | environ, check=True)
        python = Python([wine, folder / "python" / "python.exe"], environ)
        assert python.run("-c", "import sys; print(sys.platform)") == "win32\n"
        yield python
    finally:
        subprocess.run([server, "--kill"], env=os.environ | environ, check=False)
