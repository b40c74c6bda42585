"""Run a `pybroker` command or a Python program as a fork of this process, which has imported one version."""

import os
import signal
import socket
import sys
import tempfile
import time
import traceback
from contextlib import suppress
from pathlib import Path
from types import ModuleType

import broker
from broker.cli.main import main

PASSWORD = "secret"  # the answer to any prompt
POLL_SECONDS = 0.01
IDLE_POLLS = 5  # a program that has listeners and sleeps for so long has started
SILENT_POLLS = 200  # one without listeners gets longer
LISTENING = "0A"


def serve_python(file, *arguments):
    """Run a program. If it only defines a broker or hooks, serve those as its reader would."""
    module = sys.modules["__main__"] = ModuleType("__main__")
    module.__file__ = os.path.abspath(file)
    sys.argv = [file, *arguments]
    sys.path.insert(0, os.path.dirname(module.__file__))
    exec(compile(Path(file).read_text(), module.__file__, "exec"), vars(module))
    values = list(vars(module).values())
    classes = [each for each in values if isinstance(each, type) and each.__module__ == "__main__"]
    for each in values:
        if isinstance(each, broker.Broker):
            each.run()
        elif isinstance(each, broker.BackgroundBroker):
            with suppress(broker.BrokerError):  # the program has started it
                each.start()
            signal.pause()
    broker.Broker(hooks=[each() for each in classes if issubclass(each, broker.HookBase)]).run()


def find_listeners():
    """Return the address of each port that listens on IPv4 in this network."""
    listeners = {}
    for table in filter(Path.exists, map(Path, ("/proc/net/tcp6", "/proc/net/tcp"))):
        for line in table.read_text().splitlines()[1:]:
            _, address, _, state, *_ = line.split()
            host, port = (int(each, 16) for each in address.split(":"))
            if state == LISTENING and (table.name == "tcp" or not host):
                listeners[port] = socket.inet_ntoa(host.to_bytes(4, sys.byteorder))
    return listeners


class Program:
    def __init__(self, folder, command):
        self.status = None
        self._output = tempfile.TemporaryFile()  # noqa: SIM115
        self._id = os.fork()
        if not self._id:
            os._exit(self._run(folder, command))

    def _run(self, folder, command):
        os.chdir(folder)
        places = ("HOME", "STATE_DIRECTORY", "TMPDIR", "XDG_RUNTIME_DIR")
        os.environ.update(dict.fromkeys(places, str(folder)), MQTT_PASSWORD=PASSWORD)
        os.environ["PGHOST"] = "127.0.0.1"  # or libpq would try the Unix socket of a real server
        answers, typist = os.pipe()
        os.write(typist, f"{PASSWORD}\n".encode() * 2)  # some ask twice
        os.close(typist)
        os.dup2(answers, 0)
        os.dup2(self._output.fileno(), 1)
        os.dup2(self._output.fileno(), 2)
        try:
            if command[0] == "pybroker":
                return main(command[1:])
            if command[0] == "python":
                return serve_python(*command[1:]) or 0
            os.execvp(command[0], command)
        except BaseException:
            traceback.print_exc()
        finally:
            sys.stdout.flush()
        return 1

    @property
    def output(self):
        return os.pread(self._output.fileno(), 1 << 20, 0).decode(errors="replace")

    def wait(self, options=0):
        """Return the exit status, or None if the program still runs."""
        if self.status is None:
            has_ended, status = os.waitpid(self._id, options)
            self.status = os.waitstatus_to_exitcode(status) if has_ended else None
        return self.status

    def stop(self):
        if self.wait(os.WNOHANG) is None:
            os.kill(self._id, signal.SIGTERM)
        self.wait()

    def _is_asleep(self):
        with suppress(OSError):
            threads = Path(f"/proc/{self._id}/task").iterdir()
            return all((each / "stat").read_text().rpartition(") ")[2][0] == "S" for each in threads)
        return False

    def wait_until_idle(self):
        """Return the program's listeners, or none if it has ended or does not listen."""
        idle_polls = 0
        while idle_polls < SILENT_POLLS and self.wait(os.WNOHANG) is None:
            time.sleep(POLL_SECONDS)
            idle_polls = idle_polls + 1 if self._is_asleep() else 0
            if idle_polls >= IDLE_POLLS and (listeners := find_listeners()):
                return listeners
        return {}
