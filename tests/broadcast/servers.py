"""A real Consul agent on free loopback ports, and a proxy that disturbs requests to it."""

import asyncio
import contextlib
import json
import re
import shutil
import subprocess
import time
import urllib.error
import urllib.request
from pathlib import Path

from tests.support.ports import free_port
from tests.support.tools import require_tool

INSTALLED = Path(__file__).parents[2] / "build" / "consul" / "bin" / "consul"
WAIT_SECONDS = 60
OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))


class Consul:
    """The agent's process, with a urllib client that is independent of the code under test."""

    def __init__(self, folder, *, durable=False, unix=False, token="", **settings):
        self.program = shutil.which(INSTALLED) or require_tool(
            "consul", install="consul with tests/install.sh"
        )
        self.port, self.https_port, server, serf = (free_port() for _ in range(4))
        self.url = f"http://127.0.0.1:{self.port}"
        self.token = token
        ports = {"http": self.port, "server": server, "serf_lan": serf, "serf_wan": -1, "dns": -1, "grpc": -1}
        if "cert_file" in settings:
            ports["https"] = self.https_port
        if token:
            settings["acl"] = {
                "enabled": True,
                "default_policy": "deny",
                "tokens": {"master": token, "agent": token},
            }
        if durable:
            settings["performance"] = {"raft_multiplier": 1}
        settings |= {
            "node_name": "test",
            "bind_addr": "127.0.0.1",
            "client_addr": "127.0.0.1",
            "disable_update_check": True,
            "connect": {"enabled": False},
            "log_level": "warn",
            "ports": ports,
        }
        self.socket_url = f"unix://{folder}/s"
        settings["addresses"] = {"http": f"127.0.0.1 {self.socket_url}"} if unix else {}
        (folder / "consul.json").write_text(json.dumps(settings))
        mode = ["-server", "-bootstrap", "-data-dir", folder / "data"] if durable else ["-dev"]
        self.command = [self.program, "agent", *mode, "-config-file", folder / "consul.json"]
        self.log = folder / "consul.log"

    def __enter__(self):
        self.start()
        return self

    def __exit__(self, *exception):
        self.kill()

    def start(self):
        with self.log.open("a") as log:
            self.process = subprocess.Popen(self.command, stdout=log, stderr=log)
        deadline = time.monotonic() + WAIT_SECONDS
        while self.process.poll() is None and time.monotonic() < deadline:
            with contextlib.suppress(OSError):
                if self.json("GET", "health/node/test"):
                    return
            time.sleep(0.05)
        self.kill()
        raise AssertionError(f"Consul did not start:\n{self.log.read_text()}")

    def kill(self):
        self.process.kill()
        self.process.wait()

    def request(self, method, path, body=None):
        """Return the body of the answer, or None for 404."""
        request = urllib.request.Request(
            f"{self.url}/v1/{path}", body, {"X-Consul-Token": self.token}, method=method
        )
        try:
            with OPENER.open(request, timeout=WAIT_SECONDS) as response:
                return response.read()
        except urllib.error.HTTPError as error:
            with error:
                if error.code != 404:
                    raise

    def json(self, method, path, body=None):
        return json.loads(self.request(method, path, body and json.dumps(body).encode()) or "null")

    def get(self, key):
        return self.request("GET", f"kv/{key}?raw")

    def put(self, values):
        for key, value in values.items():
            self.request("PUT", f"kv/{key}", str(value).encode())

    def keys(self, prefix=""):
        return self.json("GET", f"kv/{prefix}?keys") or []

    def destroy_sessions(self):
        for session in self.json("GET", "session/list"):
            self.request("PUT", f"session/destroy/{session['ID']}")

    def clear(self):
        self.destroy_sessions()
        self.request("DELETE", "kv/?recurse")

    def create_token(self, rules):
        policy = self.json("PUT", "acl/policy", {"Name": f"policy-{time.monotonic_ns()}", "Rules": rules})
        return self.json("PUT", "acl/token", {"Policies": [{"ID": policy["ID"]}]})["SecretID"]


class Proxy:
    """Forwards requests to Consul. Each request that contains `pattern` suffers the next of `faults`."""

    def __init__(self, consul, pattern, faults):
        self.consul = consul
        self.pattern = pattern
        self.faults = list(faults)
        self.lost_requests = []

    async def __aenter__(self):
        self.server = await asyncio.start_server(self._serve, "127.0.0.1", 0)
        self.url = f"http://127.0.0.1:{self.server.sockets[0].getsockname()[1]}"
        return self

    async def __aexit__(self, *exception):
        self.server.close()

    async def forward(self, request):
        reader, writer = await asyncio.open_connection("127.0.0.1", self.consul.port)
        with contextlib.closing(writer):
            writer.write(request.replace(b"\r\n", b"\r\nConnection: close\r\n", 1))
            return await reader.read()

    async def _serve(self, reader, writer):
        with contextlib.closing(writer), contextlib.suppress(EOFError, OSError, asyncio.CancelledError):
            request = await reader.readuntil(b"\r\n\r\n")
            if length := re.search(rb"Content-Length: (\d+)", request):
                request += await reader.readexactly(int(length[1]))
            match self.faults.pop(0) if self.faults and self.pattern in request else None:
                case "lose request":
                    self.lost_requests.append(request)
                case "lose answer":
                    await self.forward(request)
                case "withhold answer":
                    await self.forward(request)
                    await reader.read()
                case int(status):
                    writer.write(b"HTTP/1.1 %d Error\r\nConnection: close\r\n\r\n" % status)
                case None:
                    writer.write(await self.forward(request))
