"""Debian's mosquitto package in a temporary folder, with a stand-in for systemd. It needs root.

Each command gets a mount namespace with the account `mosquitto`, a `/run` of its own, and a view of Python
and the source that this account can read. The machine's own files stay as they are.
"""

import os
import re
import shlex
import socket
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

import broker
from tests.support.mosquitto import stop_mosquitto
from tests.support.process import ROOT
from tests.support.tools import require, require_tool

ACCOUNT_ID = 61883
WAIT_SECONDS = 60
FOLDERS = (
    "/etc/mosquitto",
    "/etc/systemd/system",
    "/opt/pybroker",
    "/run/mosquitto",
    "/var/lib/mosquitto",
    "/var/log/mosquitto",
)
SETTINGS = """\
pid_file /run/mosquitto/mosquitto.pid
persistence true
persistence_location /var/lib/mosquitto/
log_dest file /var/log/mosquitto/mosquitto.log
include_dir /etc/mosquitto/conf.d
"""


# The directives of mosquitto 2.1's unit that need the broker's help. The real watchdog has three minutes.
UNIT_OF_2_1 = """\
[Service]
User=mosquitto
WatchdogSec=1
RuntimeDirectory=mosquitto
"""
AS_MOSQUITTO = (
    "setpriv --reuid=mosquitto --regid=mosquitto --init-groups env -u STATE_DIRECTORY HOME=/var/lib/mosquitto"
)


def packaged_unit():
    roots = (ROOT / "build/servers/files", Path("/"))
    paths = [root / lib / "systemd/system/mosquitto.service" for root in roots for lib in ("lib", "usr/lib")]
    unit = next(filter(Path.exists, paths), None)
    require(unit, "Debian's mosquitto")
    return unit.read_text().replace("/usr/sbin/mosquitto", require_tool("mosquitto"))


class Debian:
    def __init__(self, root, cleanup):
        self.root = root
        self.cleanup = cleanup
        self.service = None
        self.notifications = None  # the socket of the latest start
        root.chmod(0o755)
        for folder in (
            *FOLDERS,
            "/etc/mosquitto/conf.d",
            "/opt/pybroker/bin",
            "/python",
            "/site",
            "/libraries",
            "/source",
        ):
            self.path(folder).mkdir(parents=True)
        for folder in ("/var/lib/mosquitto", "/var/log/mosquitto"):
            os.chown(self.path(folder), ACCOUNT_ID, 0)
        self.write("/etc/passwd", f"root:x:0:0::/:\nmosquitto:x:{ACCOUNT_ID}:{ACCOUNT_ID}::/nonexistent:\n")
        self.write("/etc/group", f"root:x:0:\nmosquitto:x:{ACCOUNT_ID}:\n")
        self.write("/etc/mosquitto/mosquitto.conf", SETTINGS)
        self.unit = self.write("/etc/systemd/system/mosquitto.service", packaged_unit())
        self.load_unit()
        python = root / "python" / Path(sys.executable).resolve().relative_to(Path(sys.base_prefix).resolve())
        self.path("/opt/pybroker/bin/python3").symlink_to(python)
        launcher = f"#!{python}\nfrom _pybroker import main\nraise SystemExit(main())\n"
        self.write("/opt/pybroker/bin/pybroker", launcher, mode=0o755)

    def path(self, name):
        return self.root / name.lstrip("/")

    def relocate(self, text):
        return re.sub("|".join(FOLDERS), lambda found: str(self.path(found[0])), text)

    def write(self, name, text, mode=0o644):
        path = self.path(name)
        path.write_text(self.relocate(text))
        path.chmod(mode)
        return path

    def _spawn(self, script, **options):
        root = self.root
        mounts = {
            sys.base_prefix: root / "python",
            Path(pytest.__file__).parents[1]: root / "libraries",  # the compiled build borrows these
            sysconfig.get_path("purelib"): root / "site",
            Path(broker.__file__).parents[1]: root / "source",
            **{self.path(name): name for name in ("/etc/passwd", "/etc/group", "/run")},
        }
        lines = [shlex.join(["mount", "-n", "--bind", *map(str, pair)]) for pair in mounts.items()]
        environment = {
            "PATH": f"{os.environ['PATH']}:/usr/sbin",
            "PYTHONPATH": f"{root}/source:{root}/site:{root}/libraries",
            "LD_LIBRARY_PATH": f"{root}/python/lib",  # for a Python that the account starts
            "STATE_DIRECTORY": f"{root}/var/lib/pybroker",
        }
        lines += (f"PATH={root}/opt/pybroker/bin:$PATH", script)
        command = [require_tool("unshare", install="util-linux"), "--mount", "sh", "-ec", "\n".join(lines)]
        process = subprocess.Popen(command, cwd="/", env=environment, text=True, **options)
        self.cleanup.enter_context(process)
        self.cleanup.callback(process.kill)
        return process

    def run(self, script):
        """Run a script, and then its `systemctl` commands. Return its output."""
        script = 'systemctl() { echo "systemctl $*"; }\n' + self.relocate(script)
        process = self._spawn(script, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
        output = process.communicate(timeout=WAIT_SECONDS)[0]
        assert process.returncode == 0, output
        actions = {"daemon-reload": self.load_unit, "restart mosquitto": self.restart}
        for action in re.findall(r"(?m)^systemctl (.*)", output):
            actions[action]()
        return output

    def start(self, command, before=()):
        """Return the process of a relocated command, once it has reported that it is ready."""
        listener = self.cleanup.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
        self.notifications = listener
        listener.bind("")  # Linux chooses an abstract name
        listener.settimeout(WAIT_SECONDS)
        name = listener.getsockname()[1:].decode()
        process = self._spawn("\n".join((*before, f"export NOTIFY_SOCKET=@{name}", f"exec {command}")))
        assert listener.recv(100) == b"READY=1"
        return process

    def load_unit(self):
        files = (self.unit, *self.unit.parent.glob("mosquitto.service.d/*.conf"))
        self._unit_text = "\n".join(file.read_text() for file in files)

    def _values(self, key):
        return re.findall(rf"(?m)^{key}=-?(.+)", self._unit_text.rpartition(f"\n{key}=\n")[2])

    def restart(self):
        if self.service is not None:
            self._stop()
        variables = [f"set -a; . {file}" for file in self._values("EnvironmentFile") if os.path.exists(file)]
        [command] = self._values("ExecStart")
        self._is_pybroker = command.startswith(str(self.root))
        for seconds in self._values("WatchdogSec"):
            variables.append(f"export WATCHDOG_USEC={seconds}000000 WATCHDOG_PID=$$")
        for name in self._values("RuntimeDirectory"):
            os.chown(self.path(f"/run/{name}"), ACCOUNT_ID, ACCOUNT_ID)
        if self._values("User"):
            command = f"{self.relocate(AS_MOSQUITTO)} {command}"
        self.service = self.start(command, (*variables, *self._values("ExecStartPre")))

    def _stop(self):
        self.notifications.close()  # unread notifications would hold up the daemon
        if self._is_pybroker:
            self.service.terminate()
        else:
            stop_mosquitto(self.service)
        assert self.service.wait(WAIT_SECONDS) == 0
