"""A block list that compares `client.address` would block nobody, so it does not start."""

from ipaddress import ip_address

import pytest

from broker import Broker, HookBase, LoginHook
from tests.support.made import hook
from tests.support.peer import Peer, memory_broker, run_async

BLOCKED = {"203.0.113.7", "2001:db8::7"}
OBJECTS = [ip_address("203.0.113.7")]
FILLED_LATER = set()
STREAMS = ("ttyUSB0", "memory")
ADVICE = r"compares (\w+)\.address.*\1\.host"


class InGlobal(HookBase):
    def on_connect(self, client, packet):
        return client.address not in BLOCKED


class InObjects(HookBase):
    async def on_publish(self, peer, message):
        return peer.address not in OBJECTS


class Literal(HookBase):
    def may_publish(self, client, topic_name):
        return "10.0.0.7" != client.address  # noqa: SIM300


class InAttribute(LoginHook):
    def __init__(self):
        self.__reasons = {"10.0.0.7": "stolen"}

    def authenticate(self, client, packet):
        if client.address in self.__reasons:
            return False
        return packet.password == b"secret"


class InEmptyList(HookBase):
    def on_connect(self, client, packet):
        return client.address not in FILLED_LATER


class InResult(HookBase):
    async def on_connect(self, client, packet):
        return client.address not in await self._load()


class InProperty(HookBase):
    @property
    def blocked(self):
        raise AssertionError("the search must run no code of the hook")

    def on_connect(self, client, packet):
        return client.address not in self.blocked


class ThroughVariable(HookBase):
    def on_connect(self, client, packet):
        ip = client.address
        return ip not in BLOCKED


@pytest.mark.parametrize(
    "kind", [InGlobal, InObjects, Literal, InAttribute, InEmptyList, InResult, InProperty, ThroughVariable]
)
def test_hook_that_compares_the_address_with_ip_addresses_is_refused(kind):
    with pytest.raises(TypeError, match=ADVICE):
        Broker(hooks=[kind()])


def test_login_function_that_does_so_is_refused():
    blocked = ["10.0.0.7"]
    broker = Broker()

    def login(password, client):
        return client.address not in blocked and password == "secret"

    with pytest.raises(TypeError, match=ADVICE):
        broker.login(login)


class ByHost(HookBase):
    def on_connect(self, client, packet):
        print(client.address)
        return client.host not in BLOCKED and client.address.rpartition(":")[0] not in BLOCKED


class ByStreamName(HookBase):
    def on_connect(self, client, packet):
        return client.address in STREAMS or client.address == "10.0.0.7:5000" or ":" in client.address


class Reassigned(HookBase):
    def on_connect(self, client, packet):
        ip = client.address
        ip, _, _ = ip.rpartition(":")
        return ip not in BLOCKED


class PerConnection(HookBase):
    def __init__(self):
        self.counts = {}
        self.latest = {}

    def on_connect(self, client, packet):
        if self.latest.get(client.client_id) != client.address:
            self.latest[client.client_id] = client.address

    def on_publish(self, client, message):
        if client.address not in self.counts:
            self.counts[client.address] = 0


@pytest.mark.parametrize("kind", [ByHost, ByStreamName, Reassigned, PerConnection])
@run_async
async def test_correct_use_of_the_address_runs(kind):
    async with memory_broker(hooks=[kind()]) as broker:
        assert (await Peer(broker).connect("c")).reason_code == 0


def test_hook_without_source_text_runs():
    Broker(hooks=[hook(on_connect=eval("lambda client, packet: client.address != 'memory'"))])
