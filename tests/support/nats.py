"""Real nats-server processes on loopback, and a proxy that disturbs the connection to one."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import json
import os
import random
import re
import shutil
import signal
import socket
import subprocess
import time
from pathlib import Path

from tests.conformance.server import LoopThread
from tests.support.tools import require
from tests.support.waiting import wait_until

BUILD = Path(__file__).parents[2] / "build"
WAIT_SECONDS = 60
ELECTION_SECONDS = 20
NO_SUITABLE_PEERS = 10005
# Arguments of `find_server`. From 2.11 on, a leader refuses a conditional write while another is under way.
VERSIONS = {"2.9": ((2, 9), (2, 10)), "2.10": ((2, 10), (2, 11)), "newest": ((2, 11), (99,))}


@functools.cache
def installed_servers() -> list[tuple[tuple[int, ...], str]]:
    """Return the version and path of each nats-server, oldest first."""
    names = ["nats-server", "/usr/sbin/nats-server", *BUILD.glob("nats*/usr/sbin/nats-server")]
    found = []
    for program in set(filter(None, map(shutil.which, names))):
        output = subprocess.check_output([program, "--version"], text=True)
        found.append((tuple(map(int, re.findall(r"\d+", output)[:3])), str(program)))
    return sorted(found)


def find_server(at_least=(2, 9), below=(99,)) -> str:
    """Return the oldest nats-server in a range of versions, or skip the test."""
    programs = [program for version, program in installed_servers() if at_least <= version < below]
    require(programs, f"nats-server {at_least[0]}.{at_least[1]} (tests/install.sh --full)")
    return programs[0]


class Process:
    """A child process that writes its output to a file."""

    def __init__(self, command, log_path: Path, **options):
        self.command = command
        self.log_path = log_path
        self.options = options
        self.start()

    def start(self):
        with self.log_path.open("w") as log:
            self.process = subprocess.Popen(self.command, stdout=log, stderr=log, **self.options)

    @property
    def log(self) -> str:
        return self.log_path.read_text(errors="replace")

    @property
    def is_running(self) -> bool:
        return self.process.poll() is None

    def wait_for_log(self, pattern) -> re.Match:
        wait_until(lambda: re.search(pattern, self.log) or not self.is_running, repr(pattern))
        match = re.search(pattern, self.log)
        assert match, f"exited with {self.process.returncode}:\n{self.log}"
        return match

    def kill(self):
        self.process.kill()
        self.process.wait()

    def stop(self) -> int:
        self.process.terminate()
        return self.process.wait(WAIT_SECONDS)

    def pause(self):
        self.process.send_signal(signal.SIGSTOP)
        if hasattr(os, "waitid") and self.process.returncode is None:  # its threads stop a moment later
            os.waitid(os.P_PID, self.process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)

    def resume(self):
        self.process.send_signal(signal.SIGCONT)


class NatsServer(Process):
    """One server. After `kill`, `start` brings it back with the same port and data."""

    def __init__(self, program, folder: Path, name: str, config: str):
        self.name = name
        self.port = int(re.search(r"(?m)^listen: 127.0.0.1:(\d+)", config)[1])
        self.address = ("127.0.0.1", self.port)
        self.url = f"nats://127.0.0.1:{self.port}"
        path = folder / f"{name}.conf"
        path.write_text(config + "\n")
        super().__init__([program, "-c", path], folder / f"{name}.log")

    def start(self):
        super().start()
        try:
            self.wait_for_log("Server is ready")
        except BaseException:
            self.kill()
            raise

    def api(self, subject: str, login=None, **body) -> dict:
        """Call `$JS.API.<subject>`. Return an empty result if nothing answers within two seconds."""
        payload = json.dumps(body) if body else ""
        inbox = f"_INBOX.{time.monotonic_ns()}"
        request = f"SUB {inbox} 1\r\nPUB $JS.API.{subject} {inbox} {len(payload)}\r\n{payload}\r\n"
        with contextlib.suppress(OSError), socket.create_connection(self.address, 2) as stream:
            stream.sendall(f"CONNECT {json.dumps(login or {})}\r\n{request}".encode())
            with stream.makefile("rb") as lines:
                for line in lines:
                    if line.startswith(b"MSG "):
                        return json.loads(lines.read(int(line.split()[-1])))
        return {}


def wait_for_replication(servers: list[NatsServer], **login):
    """Wait until new servers can place a stream on all of them.

    Servers that start together on a busy machine sometimes keep refusing that, or never elect a leader.
    They are then restarted.
    """
    config = {"name": "PROBE", "storage": "memory", "num_replicas": len(servers)}
    refusals, started_at = 0, time.monotonic()

    def probe():
        nonlocal refusals, started_at
        if any("cluster new metadata leader" in server.log for server in servers):
            answer = servers[0].api("STREAM.CREATE.PROBE", login, **config)
            if "config" in answer:
                return True
            if answer.get("error", {}).get("err_code") == NO_SUITABLE_PEERS:
                refusals += 1
                time.sleep(0.2)
        if refusals == 15 or time.monotonic() - started_at > ELECTION_SECONDS:
            for server in servers:
                server.kill()
            for server in servers:
                server.start()
            refusals, started_at = 0, time.monotonic()
        return False

    wait_until(probe, "a replicated stream")


class NatsProxy:
    """Forwards connections to a server. `loss` is the share of republished records that it discards."""

    def __init__(self, server: NatsServer, loss=0.0):
        self.loss = loss
        self.discarded = 0
        self.stall_after = b""  # a pattern: stall once a node has sent it, and then clear it
        self._target = server.port
        self._random = random.Random(1)
        self._is_cut = False
        self._flowing = asyncio.Event()
        self._flowing.set()
        self._writers = set()
        self._thread = LoopThread()
        self._server = self._thread.run(asyncio.start_server(self._serve, "127.0.0.1", 0))
        self.url = f"nats://127.0.0.1:{self._server.sockets[0].getsockname()[1]}"

    def cut(self):
        """Reset every connection, and each new one until `heal`."""
        self._thread.run(self._switch(cut=True, flowing=True))

    def stall(self):
        """Hold back all bytes until `heal`, as a network that drops packets does."""
        self._thread.run(self._switch(cut=False, flowing=False))

    def heal(self):
        self._thread.run(self._switch(cut=False, flowing=True))

    def close(self):
        self._thread.run(self._close())
        self._thread.stop()

    async def _close(self):
        self._server.close()
        await self._switch(cut=True, flowing=True)
        await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()}, return_exceptions=True)

    async def _switch(self, cut, flowing):
        self._is_cut = cut
        while cut and self._writers:
            self._writers.pop().transport.abort()
        if flowing:
            self._flowing.set()
        else:
            self._flowing.clear()

    async def _serve(self, reader, writer):
        with contextlib.closing(writer), contextlib.suppress(OSError):
            server_reader, server_writer = await asyncio.open_connection("127.0.0.1", self._target)
            if self._is_cut:
                server_writer.close()
                return
            self._writers |= {writer, server_writer}
            await asyncio.gather(
                self._pump(lambda: reader.read(1 << 16), server_writer),
                self._pump(lambda: self._read_operation(server_reader), writer),
            )
            self._writers -= {writer, server_writer}

    async def _pump(self, read, writer):
        with contextlib.closing(writer), contextlib.suppress(OSError, EOFError):
            while data := await read():
                await self._flowing.wait()
                writer.write(data)
                if self.stall_after and re.search(self.stall_after, data):
                    self._flowing.clear()
                    self.stall_after = b""
                await writer.drain()

    async def _read_operation(self, reader) -> bytes:
        while True:
            line = await reader.readline()
            if not line.startswith((b"MSG ", b"HMSG ")):
                return line
            body = await reader.readexactly(int(line.split()[-1]) + 2)
            is_republished = line.startswith(b"HMSG ") and b".all." in line
            if not is_republished or self._random.random() >= self.loss:
                return line + body
            self.discarded += 1
