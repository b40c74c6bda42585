"""`client.address` has a port, and also equals its host, so a block list works however it is spelled."""

import copy
import json
import pickle
from ipaddress import ip_address

import pytest

from broker import ClientInfo, HookBase
from broker.cable import Controller
from tests.auth.support import REFUSED, connected, login, make_broker
from tests.cable.support import serve
from tests.support.peer import run_async

PROXY = 'auth.anonymous = "everywhere"\nproxy = {protocol = true, networks = ["127.0.0.1"]}\n'
BLOCKED = {"203.0.113.7", "2001:db8::7"}


def arrive_from(host):
    family, own = ("TCP6", "::1") if ":" in host else ("TCP4", "127.0.0.1")
    return {"prefix": f"PROXY {family} {host} {own} 50000 1883\r\n".encode()}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("as_login", [False, True])
@pytest.mark.parametrize(
    "admits",
    [
        "client.host not in BLOCKED",
        "client.address not in BLOCKED",
        "client.address not in sorted(BLOCKED)",
        "client.address not in map(ip_address, BLOCKED)",
        "not BLOCKED.__contains__(client.address)",
        "not any(client.address == ip for ip in BLOCKED)",
        "all(ip != client.address for ip in BLOCKED)",
        "not dict.fromkeys(BLOCKED, 'stolen').get(client.address)",
        "client.address[0] not in BLOCKED",
        "client.address.rpartition(':')[0].strip('[]') not in BLOCKED",
    ],
)
@run_async
async def test_block_list_keeps_out_only_its_hosts(admits, as_login):
    names = {"BLOCKED": BLOCKED, "ip_address": ip_address}
    decide = eval(f"lambda client: {admits}", names)
    guard = type("Guard", (HookBase,), {"on_connect": lambda self, client, packet: decide(client)})
    broker = make_broker(PROXY, hooks=[] if as_login else [guard()])
    if as_login:
        broker.login(decide)
    async with broker:
        for host in (*BLOCKED, "::ffff:203.0.113.7"):
            assert await login(broker, **arrive_from(host)) == REFUSED
        for host in ("203.0.113.70", "2001:db8::8"):
            assert await login(broker, **arrive_from(host)) is None


class PerConnection(HookBase):
    def __init__(self):
        self.counts = {}

    def on_connect(self, client, packet):
        if client.address not in self.counts:
            self.counts[client.address] = 0

    def on_publish(self, client, message):
        self.counts[client.address] += 1


@run_async
async def test_connections_of_one_host_stay_apart():
    counter = PerConnection()
    async with (
        make_broker("", hooks=[counter]) as broker,
        connected(broker) as first,
        connected(broker) as second,
    ):
        for client in (first, second, second):
            await client.publish("t", qos=1)
        assert first.info.address != second.info.address
    assert list(counter.counts.values()) == [1, 2]


@pytest.mark.parametrize("text", ["10.0.0.7:50312", "[::1]:50312", "memory", "ttyUSB0", "unix:/run/a:1"])
def test_address_is_still_its_text(text):
    address = ClientInfo("c", address=text).address
    assert [address, text] == [text, address]
    assert (f"{address}", repr(address), json.dumps(address)) == (text, repr(text), json.dumps(text))
    assert (address[0], address[1:], address.split(":")) == (text[0], text[1:], text.split(":"))
    assert address not in ("", "10.0.0.7:1", "10.0.0.70", None, 7)
    for other in (copy.deepcopy(address), pickle.loads(pickle.dumps(address))):
        assert other in {address}


@run_async
async def test_cable_controller_compares_in_the_same_way():
    class Guard(Controller):
        async def connect(self, connection):
            return connection.address not in {"127.0.0.1"}

    async with serve(controller=Guard()) as server:
        assert (await server.connect()).first["reason"] == "unauthorized"
