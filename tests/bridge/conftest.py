"""A mosquitto server as the remote broker."""

import asyncio
import getpass
import subprocess
from contextlib import ExitStack

import pytest

from broker import Config
from broker.config import Bridge, BridgeTopic, Store
from broker.operations.sys_topics import current_values
from tests.bridge.remote import Remote
from tests.support.paho import Paho
from tests.support.ports import free_port as free_port
from tests.support.running import Relay, Running
from tests.support.tools import require_tool
from tests.support.waiting import wait_until
from tests.system.end_to_end.conftest import certificates as certificates
from tests.system.end_to_end.conftest import loop_thread as loop_thread


def gauge(running, name):
    async def read():
        return int(current_values(running.broker._core)[f"$SYS/broker/bridges/up/{name}"])

    return running.run(read())


def full(*values):
    return pytest.param(*values, marks=pytest.mark.full)


def topic(topic_filter, direction="out", **settings):
    return BridgeTopic(filter=topic_filter, direction=direction, **settings)


class Site:
    """Starts servers and clients, and ends them after the test."""

    def __init__(self, folder, thread, stack):
        self.folder = folder
        self.thread = thread
        self.stack = stack
        self.log = folder / "mosquitto.log"

    def mosquitto(self, *lines):
        program = require_tool("mosquitto")
        port = free_port()
        config = self.folder / "mosquitto.conf"
        common = [f"user {getpass.getuser()}", "max_queued_messages 0", "set_tcp_nodelay true"]
        logs = [f"log_type {name}" for name in ("error", "information", "subscribe", "unsubscribe")]
        listener = [f"listener {port} 127.0.0.1", "allow_anonymous true"]
        config.write_text("\n".join([*common, *logs, *listener, *lines, ""]))
        with self.log.open("w") as log:
            process = self.stack.enter_context(subprocess.Popen([program, "-c", config], stderr=log))
        self.stack.callback(process.kill)
        self.wait_for_log("running")
        return port

    def scripted(self, *arguments, tls=None, kind=Remote):
        remote = kind(*arguments)
        self.thread.run(remote.start(tls), 30)
        self.stack.callback(lambda: self.thread.run(remote.close(), 30))
        return remote

    def wait_for_log(self, text, count=1):
        wait_until(lambda: self.log.read_text().count(text) >= count)

    def relay(self, port, own_port=0):
        relay = Relay(port)
        relay.server = self.thread.run(asyncio.start_server(relay._connected, "127.0.0.1", own_port), 30)
        relay.port = relay.server.sockets[0].getsockname()[1]
        relay.thread = self.thread
        self.stack.callback(lambda: self.thread.run(relay.close(), 30))
        return relay

    def serve(self, config, hooks=()):
        running = Running(self.thread, config, hooks)
        self.stack.callback(running.close)
        return running

    def bridged(self, port, *topics, store="", hooks=(), config=None, **settings):
        defaults = {"address": f"127.0.0.1:{port}", "retry_delay": 0.05, "maximum_retry_delay": 0.1}
        bridge = Bridge(name="up", client_id="edge", topics=topics, **defaults | settings)
        others = {"listen": ("tcp://127.0.0.1:0",), "store": Store(path=store), **(config or {})}
        return self.serve(Config(bridges=(bridge,), **others), hooks)

    def client(self, port, topic_filter=None, client_id="", **options):
        client = Paho(client_id)
        assert client.connect("127.0.0.1", port, **options).reason == 0
        self.stack.callback(client.close)
        if topic_filter:
            assert client.subscribe(topic_filter, 1) == 1
        return client


@pytest.fixture
def site(tmp_path, loop_thread):
    with ExitStack() as stack:
        yield Site(tmp_path, loop_thread, stack)
