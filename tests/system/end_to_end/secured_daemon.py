"""Checks a daemon with TLS, passwords and rules, using real clients."""

import asyncio
import http.client
import subprocess
from contextlib import ExitStack, asynccontextmanager, closing

from broker.outgoing.websocket import ClientSocket
from tests.cable.support import EXTENDED, Client, pubsub, summary
from tests.support.paho import Paho, session
from tests.support.process import daemon
from tests.support.tools import require_tool
from tests.system.end_to_end.mosquitto import pub

CONFIG = """
listen = ["tcp://127.0.0.1:0", "ws://127.0.0.1:0"]
auth.password_file = "passwords"
acl.file = "acl"
queues.rules = ["orders=billing"]
cable.enabled = true
message_log.path = "secured-log"
message_log.fsync = "ack"
http.listen = "127.0.0.1:0"
http.token = "the-operator-secret-token"
http.trust_loopback = false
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

    def __init__(self, folder, stack, program):
        flags = ("-c", str(folder / "broker.toml"), "--set", f"store.path={folder / 'broker.db'}")
        self.stack = stack
        self.daemon = stack.enter_context(daemon(*flags, program=program))
        self.port = self.daemon.port()
        self.web_port = self.daemon.port()
        self.http_port = int(self.daemon.until(self.daemon.out, r"http://127.0.0.1:(\d+)")[1])

    def publish(self, user, message):
        place = ["-h", "127.0.0.1", "-p", str(self.port), "-u", user, "-P", f"{user}-secret"]
        pub(place, "orders", "-q", "1", "-V", "5", "-r", message=message)

    def mqtt(self, user, client_id, reason=0, transport="tcp"):
        client = Paho(client_id, transport=transport)
        port = self.port if transport == "tcp" else self.web_port
        client.client.username_pw_set(user, f"{user}-secret")
        self.stack.callback(client.close)
        answer = client.connect("127.0.0.1", port, clean_start=False, properties=session(600))
        assert answer.reason == reason
        return client

    def read_retained(self, token):
        with closing(http.client.HTTPConnection("127.0.0.1", self.http_port, timeout=30)) as connection:
            connection.request("GET", "/api/v1/retained", headers={"Authorization": f"Bearer {token}"})
            response = connection.getresponse()
            return response.status, b"before" in response.read()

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
    browser = run.mqtt("bob", "browser", transport="websockets")
    assert [browser.subscribe(each, 1) for each in ("orders", "$share/group/orders")] == [1, 1]
    run.mqtt("stranger", "stranger", reason=0x87)
    assert run.read_retained("bob-secret") == (401, False)
    assert run.read_retained("the-operator-secret-token") == (200, True)
    async with run.cable("ann") as ann, run.cable("bob") as bob:
        assert not await bob.subscribe(pubsub("orders"), history={"since": 1})
        assert await ann.subscribe(pubsub("orders"), history={"since": 1})
        assert await ann.take(2) == ["before", "confirm_history"]
        run.publish("shop", "after")
        assert await ann.take(1) == ["after"]
        assert summary(await bob.drain()) == []
    outsider.nothing_more()
    browser.nothing_more()
    for client_id in ("display", "worker"):
        assert run.mqtt("ann", client_id).payloads(2) == [b"before", b"after"]
    run.daemon.process.terminate()
    assert run.daemon.end()[0] == 0


def check_secured_daemon(folder, program=None):
    """Publish "before" and "after" around a kill, and leave the message log in `secured-log`."""
    require_tool("mosquitto_pub", install="mosquitto-clients")
    passwd = require_tool("mosquitto_passwd", install="mosquitto")
    (folder / "broker.toml").write_text(CONFIG)
    (folder / "acl").write_text(ACL)
    (folder / "passwords").touch(0o600)
    for user in ("shop", "ann", "bob"):
        subprocess.run([passwd, "-b", folder / "passwords", user, f"{user}-secret"], check=True)
    for steps in (before_the_crash, after_the_crash):
        with ExitStack() as stack:
            run = Run(folder, stack, program)
            asyncio.run(steps(run))
        assert "-secret" not in str(run.daemon.end())
