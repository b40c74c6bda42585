"""Passwords, an ACL, the store, a queue and cable in one daemon."""

import asyncio
import subprocess
from contextlib import ExitStack, asynccontextmanager

from broker.web.client import ClientSocket
from tests.cable.support import EXTENDED, Client, pubsub, summary
from tests.end_to_end.mosquitto import pub
from tests.end_to_end.paho import Paho, session
from tests.end_to_end.process import daemon
from tests.support.tools import require_tool

CONFIG = """
listen = ["tcp://127.0.0.1:0", "ws://127.0.0.1:0"]
auth.password_file = "passwords"
acl.file = "acl"
queues.rules = ["orders=billing"]
cable.enabled = true
"""
ACL = """
user shop
topic write orders

user ann
topic read orders
topic read $queue/billing

# For Paho.nothing_more
pattern paho/last
"""
LOG_FILTERS = (
    "$queue/billing",
    "$share/workers/$queue/billing",
    "$stream/@earliest/$queue/billing",
    "$stream/@earliest/orders",
)


class Run:
    """One run of the daemon, with its clients."""

    def __init__(self, folder, stack):
        flags = ("-c", str(folder / "broker.toml"), "--set", f"store.path={folder / 'broker.db'}")
        self.stack = stack
        self.daemon = stack.enter_context(daemon(*flags))
        self.port = self.daemon.port()
        self.web_port = self.daemon.port()

    def publish(self, user, message):
        place = ["-h", "127.0.0.1", "-p", str(self.port), "-u", user, "-P", f"{user}-secret"]
        pub(place, "orders", "-q", "1", "-V", "5", "-r", message=message)

    def mqtt(self, user, client_id, reason=0):
        client = Paho(client_id)
        client.client.username_pw_set(user, f"{user}-secret")
        self.stack.callback(client.close)
        answer = client.connect("127.0.0.1", self.port, clean_start=False, properties=session(600))
        assert answer.reason == reason
        return client

    @asynccontextmanager
    async def cable(self, user):
        url = f"ws://127.0.0.1:{self.web_port}/cable?username={user}&password={user}-secret"
        client = Client(await ClientSocket.connect(url, {"Sec-WebSocket-Protocol": EXTENDED}))
        try:
            assert await client.take(1) == ["welcome"]
            yield client
        finally:
            client.socket.abort()


async def before_the_crash(run):
    for user, client_id, topic_filter in (
        ("ann", "display", "orders"),
        ("ann", "worker", "$queue/billing"),
        ("bob", "outsider", "orders"),
    ):
        client = run.mqtt(user, client_id)
        assert client.subscribe(topic_filter, 1) == 1
        client.close()
    async with run.cable("ann") as ann:
        assert await ann.subscribe(pubsub("orders"))
    run.publish("bob", "forbidden")
    run.publish("shop", "before")
    run.daemon.process.kill()


async def after_the_crash(run):
    run.mqtt("bob", "display", reason=0x87)
    outsider = run.mqtt("bob", "outsider")
    assert outsider.subscribe("+", 1) == 1
    assert {outsider.subscribe(each, 1) for each in LOG_FILTERS} == {0x87}
    async with run.cable("ann") as ann, run.cable("bob") as bob:
        assert not await bob.subscribe(pubsub("orders"), history={"since": 1})
        assert await ann.subscribe(pubsub("orders"), history={"since": 1})
        assert await ann.take(2) == ["before", "confirm_history"]
        run.publish("shop", "after")
        assert await ann.take(1) == ["after"]
        assert summary(await bob.drain()) == []
    outsider.nothing_more()
    for client_id in ("display", "worker"):
        assert run.mqtt("ann", client_id).payloads(2) == [b"before", b"after"]


def test_a_message_survives_a_kill_and_reaches_only_permitted_users(tmp_path):
    require_tool("mosquitto_pub", install="mosquitto-clients")
    passwd = require_tool("mosquitto_passwd", install="mosquitto")
    (tmp_path / "broker.toml").write_text(CONFIG)
    (tmp_path / "acl").write_text(ACL)
    (tmp_path / "passwords").touch(0o600)
    for user in ("shop", "ann", "bob"):
        subprocess.run([passwd, "-b", tmp_path / "passwords", user, f"{user}-secret"], check=True)
    for steps in (before_the_crash, after_the_crash):
        with ExitStack() as stack:
            run = Run(tmp_path, stack)
            asyncio.run(steps(run))
        assert "-secret" not in str(run.daemon.end())
