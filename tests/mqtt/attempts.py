"""Devices that give up and connect again, while the steps of their logins are held and released at random."""

import asyncio
import random
from urllib.parse import urlsplit

from broker import HookBase
from broker.hook.base import AuthStep
from broker.packet.packets import Connack, Connect, Publish, Will
from tests.support.peer import SocketPeer
from tests.support.waiting import until

DEVICES = ["a", "b"]
PASSWORD = b"secret"
WAIT_SECONDS = 60


def port_of(broker):
    return urlsplit(broker.addresses[0]).port


class Steps:
    """The steps that wait for the test."""

    def __init__(self, is_holding=True):
        self.is_holding = is_holding
        self.held = []
        self.only = None  # the name of the only step to hold

    async def hold(self, name):
        if self.is_holding and self.only in (None, name):
            self.held.append(asyncio.Event())
            await self.held[-1].wait()

    def start_holding(self, only=None):
        self.is_holding = True
        self.only = only

    def release_one(self, choices):
        if self.held:
            self.held.pop(choices.randrange(len(self.held))).set()

    def release_all(self):
        self.is_holding = False
        while self.held:
            self.held.pop().set()


class Observer(HookBase):
    """Follows the connections, and holds wills and the ends of sessions."""

    def __init__(self, steps=None):
        self.steps = steps or Steps(is_holding=False)
        self.answers = []
        self.connected = 0

    def on_connack(self, client, reason, session_present):
        self.answers.append(reason)
        self.connected += not reason

    async def on_publish(self, client, message):
        if message.payload == b"offline":
            await self.steps.hold("will")
        return True

    async def on_session_ended(self, client_id):
        await self.steps.hold("session end")

    async def on_disconnect(self, client, reason, text):
        self.connected -= 1


class SlowHook(HookBase):
    def __init__(self, steps):
        self.steps = steps

    async def on_connect(self, client, packet):
        await self.steps.hold("hook")
        return True

    async def on_auth(self, client, method, data):
        await self.steps.hold("exchange")
        return AuthStep(done=True)


class Fleet:
    """The *brokers* have *observer* as a hook. *faults* are coroutine functions to call at random."""

    def __init__(
        self, seed, brokers, steps, observer, faults=(), properties=None, password=lambda _: PASSWORD
    ):
        self.choices = random.Random(seed)
        self.brokers = brokers
        self.steps = steps
        self.observer = observer
        self.faults = faults
        self.properties = {"session_expiry_interval": 600} | (properties or {})
        self.password = password
        self.peers = []
        self.newest = {}  # the peer and the task of each device

    async def shuffle(self, rounds=24):
        for _ in range(rounds):
            action = self.choices.random()
            if action < 0.4:
                await self.connect(self.choices.choice(DEVICES))
            elif action < 0.55 and self.faults:
                await self.choices.choice(self.faults)()
            else:
                self.steps.release_one(self.choices)
            await asyncio.sleep(0.005)

    async def connect(self, name, *, may_close=True, may_resume=True):
        """Give up the device's attempt and make another. Half of the old connections stay open."""
        if name in self.newest:
            peer, task = self.newest[name]
            task.cancel()
            if may_close and self.choices.random() < 0.5:
                peer.drop()
        broker = self.choices.choice(self.brokers)
        peer = await SocketPeer.open(port_of(broker))
        self.peers.append(peer)
        packet = Connect(
            name,
            clean_start=not may_resume or self.choices.random() < 0.5,
            user_name=name,
            password=self.password(len(self.peers)),
            will=Will(f"status/{name}", b"offline", 1, True),
            properties=self.properties,
        )
        before = broker.stats.messages_received
        peer.send(packet)
        await until(lambda: broker.stats.messages_received > before, "the broker has not read the CONNECT")
        for _ in range(10):  # the counted packet may have been another, but this one is in the socket by now
            await asyncio.sleep(0)
        self.newest[name] = peer, asyncio.create_task(self._come_online(name, peer))

    async def _come_online(self, name, peer):
        connack = await peer.expect(Connack)
        if not connack.reason_code:
            await peer.subscribe(f"commands/{name}", qos=1)
            await peer.publish(f"status/{name}", b"online", 1, retain=True)
        return connack

    async def wait_for_answers(self):
        """Wait until the brokers have decided on every attempt, and return the latest Reason Code."""
        await until(lambda: len(self.observer.answers) == len(self.peers), "an attempt has no answer")
        return self.observer.answers[-1]

    async def check(self, had_outage=lambda: False):
        """Release everything. Each newest attempt must be connected, subscribed and marked as online."""
        self.steps.release_all()
        for name in list(self.newest):
            while (connack := await self.newest[name][1]).reason_code:
                assert had_outage(), connack
                await asyncio.sleep(0.2)
                await self.connect(name)
        await self.wait_for_answers()
        await until(lambda: self.observer.connected <= len(self.newest), "a former connection is left")
        for name, (peer, _) in self.newest.items():
            for broker in self.brokers:
                await broker.publish(f"commands/{name}", b"go", qos=1)
                assert (await peer.expect(Publish)).payload == b"go"
                assert (await broker.get_retained(f"status/{name}")).payload == b"online"

    def close(self):
        self.steps.release_all()
        for peer in self.peers:
            peer.drop()
        for _, task in self.newest.values():
            task.cancel()
