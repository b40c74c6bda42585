"""A Redis server for one test."""

import json
import re
import subprocess
from subprocess import PIPE

import pytest

from tests.cable.support import WAIT
from tests.outgoing.support import private_authority as private_authority
from tests.outgoing.support import silent_address as silent_address
from tests.outgoing.support import two_addresses as two_addresses
from tests.support.ports import free_port
from tests.support.tools import require_tool

KEY = "__anycable__"


class RedisServer:
    def __init__(self, folder):
        self.folder = folder
        self.port = str(free_port())
        self.url = f"redis://127.0.0.1:{self.port}"

    def start(self, *options):
        command = [require_tool("redis-server"), "--bind", "127.0.0.1", "--port", self.port, "--save", ""]
        self.process = subprocess.Popen([*command, *options], cwd=self.folder, stdout=PIPE, text=True)
        assert any("Ready to accept" in line for line in self.process.stdout)

    def kill(self):
        self.process.kill()
        self.process.communicate()

    def call(self, *words):
        command = [
            require_tool("redis-cli", install="redis-tools"),
            "-h",
            "127.0.0.1",
            "-p",
            self.port,
            *words,
        ]
        return subprocess.check_output(command, text=True, timeout=WAIT).strip()

    def broadcast(self, *numbers):
        body = [{"stream": "s", "data": str(number)} for number in numbers]
        return self.call("XADD", KEY, "*", "payload", json.dumps(body))

    def publish(self, *numbers):
        """Broadcast as AnyCable's default adapter does."""
        return self.call("PUBLISH", KEY, json.dumps([{"stream": "s", "data": each} for each in numbers]))

    def subscribers(self):
        return int(self.call("PUBSUB", "NUMSUB", KEY).split()[-1])

    def count_calls(self, command):
        return int(re.search(rf"cmdstat_{command}:calls=(\d+)", self.call("INFO", "commandstats"))[1])

    def is_empty(self):
        return self.call("XLEN", KEY) == "0" and self.call("XPENDING", KEY, "bx") == "0"


@pytest.fixture
def redis(tmp_path):
    server = RedisServer(tmp_path)
    server.start()
    yield server
    server.kill()
