"""Seeded random ACL files give the same results here and in a real mosquitto."""

import asyncio
import getpass
import random
import socket
from contextlib import asynccontextmanager
from itertools import product

import pytest

from broker import Version
from broker.packet.packets import Connect, Pingreq, Pingresp, Puback, Publish, Subscribe, SubscribeRequest
from tests.auth.acl.support import serving
from tests.support.effort import quick_first
from tests.support.peer import SocketPeer, run_async
from tests.support.ports import free_port
from tests.support.tools import require_tool

LEVELS = ["a", "b", "é x", ""]
USERS = ["a", "A", "b", "é x", "a/b", "+", "%c"]
CLIENT_IDS = ["a", "b", "é x", "b/a", "#", "%u", "c", "d", "e"]
TOPICS = [name for depth in (1, 2, 3) for each in product(LEVELS, repeat=depth) if (name := "/".join(each))]
TOPICS += ["$x/", "$x/a", "$x/b/a", "%c", "%u", "a/%u", "ab", "aa/b", "ba"]


def random_rules(chance):
    lines = []
    for _ in range(chance.randint(5, 35)):
        keyword = chance.choices(["user", "topic", "pattern", "#"], [4, 10, 4, 1])[0]
        if keyword == "user":
            lines.append(f"user {chance.choice(USERS)}")
            continue
        extra = ["%u", "%c", "%u", "%c", "a%c", "%u%c"] if keyword == "pattern" else ["%u"]
        levels = chance.choices([*LEVELS, "+", "+", "$x", *extra], k=chance.randint(0, 3))
        topic_filter = "/".join(levels + ["#"] * chance.randint(0, 1)) or "+"
        access = chance.choice(["read", "write", "readwrite", "deny", "read" if " " in topic_filter else ""])
        if keyword == "topic" and access == "deny":  # such a useless denial would lock the user out
            topic_filter = topic_filter.replace("%u", "a")
        lines.append(chance.choice([" ", "  "]).join([keyword, access, topic_filter, ""]))
    return chance.choice(["\n", "\r\n", "\n\n"]).join([*lines, "user admin", "topic #", "topic $x/#", ""])


@asynccontextmanager
async def mosquitto(folder):
    program = require_tool("mosquitto", install="mosquitto")
    port = free_port()
    (folder / "conf").write_text(
        f"listener {port} 127.0.0.1\nallow_anonymous true\nacl_file {folder / 'acl'}\nset_tcp_nodelay true\n"
        f"user {getpass.getuser()}\nmax_inflight_messages 1000\nmax_queued_messages 10000\nlog_type error\n"
    )
    process = await asyncio.create_subprocess_exec(program, "-c", folder / "conf")
    try:
        while True:
            assert process.returncode is None, "mosquitto did not start"
            try:
                socket.create_connection(("127.0.0.1", port)).close()
                break
            except ConnectionRefusedError:
                await asyncio.sleep(0.02)
        yield port
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


@asynccontextmanager
async def client(port, user_name, client_id):
    """Yield a function that sends packets and returns the replies up to the next PINGRESP."""
    peer = await SocketPeer.open(port)

    async def exchange(*packets):
        peer.send(*packets, Pingreq())
        replies = []
        while not isinstance(reply := await peer.recv(), Pingresp):
            assert reply, "the broker closed the connection"
            replies.append(reply)
        return replies

    try:
        (connack,) = await exchange(Connect(client_id, Version.MQTT_5, user_name=user_name))
        assert connack.reason_code == 0
        yield exchange
    finally:
        peer.writer.close()


async def observe(port, identities):
    """Return everything that the clients can do, as (action, user, ClientID, topic)."""
    allowed = set()
    async with client(port, "admin", "admin") as admin:
        await admin(*(Publish(topic, b"retained", retain=True) for topic in TOPICS))
        for identity in identities:
            async with client(port, *identity) as exchange:
                replies = await exchange(*(Publish(t, b"", 1, packet_id=n) for n, t in enumerate(TOPICS, 1)))
                replies += await exchange(Subscribe(1, [SubscribeRequest("#"), SubscribeRequest("$x/#")]))
                await admin(*(Publish(topic, b"live") for topic in TOPICS))
                for reply in replies + await exchange():
                    if isinstance(reply, Publish):
                        allowed.add((reply.payload.decode(), *identity, reply.topic_name))
                    elif isinstance(reply, Puback) and reply.reason_code < 0x80:
                        allowed.add(("write", *identity, TOPICS[reply.packet_id - 1]))
    return allowed


@pytest.mark.parametrize("seed", quick_first(8, range(150)))
@run_async
async def test_random_file_gives_the_results_of_mosquitto(tmp_path, seed):
    chance = random.Random(seed)
    identities = list(zip([None, "admin", *USERS], chance.sample(CLIENT_IDS, 9), strict=True))
    async with (
        serving(
            tmp_path,
            random_rules(chance),
            "protocol.dollar_topics=$x/",
            "protocol.strict_acl=false",
            listen="tcp://127.0.0.1:0",
        ) as broker,
        mosquitto(tmp_path) as port,
    ):
        expected = await observe(port, identities)
        assert {entry[0] for entry in expected} == {"write", "live", "retained"}
        assert await observe(int(broker.addresses[0].rpartition(":")[2]), identities) == expected
