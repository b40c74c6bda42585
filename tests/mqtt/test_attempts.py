"""An older connection attempt never takes the session of a newer one, whichever step it waits for."""

import asyncio
import hashlib
import ssl
from contextlib import AsyncExitStack

import pytest
import trustme

from broker import Broker
from broker.auth.hashes import hash_pbkdf2
from broker.config.loading import load
from broker.packet.codec import encode
from broker.packet.enums import Version
from broker.packet.packets import Connack, Connect, Disconnect, Publish, Will
from tests.mqtt.attempts import DEVICES, PASSWORD, Fleet, Observer, SlowHook, Steps, port_of
from tests.support.effort import quick_first
from tests.support.held_store import HeldStore
from tests.support.peer import SocketPeer, run_async
from tests.support.states import States
from tests.support.waiting import until

LISTEN = ["tcp://127.0.0.1:0"]
# Each state has a device of the same name, because a password that was accepted is not hashed again.
STATES = ["abandoned", "overtaken", "behind-login", "behind-will", "behind-session-end", "behind-commit"]
UPGRADE = (
    b"GET /mqtt HTTP/1.1\r\nHost: 127.0.0.1\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
    b"Sec-WebSocket-Key: MDEyMzQ1Njc4OWFiY2RlZg==\r\nSec-WebSocket-Version: 13\r\n"
    b"Sec-WebSocket-Protocol: mqtt\r\n\r\n"
)


def hold_hashes(steps, folder, monkeypatch):
    """Return the settings of a password file whose hashes wait."""
    path = folder / "passwords"
    path.write_text("".join(f"{name}:{hash_pbkdf2(PASSWORD, 20_000)}\n" for name in DEVICES + STATES))
    loop = asyncio.get_running_loop()
    compute = hashlib.pbkdf2_hmac

    def compute_when_released(*arguments):
        asyncio.run_coroutine_threadsafe(steps.hold("hash"), loop).result()
        return compute(*arguments)

    monkeypatch.setattr(hashlib, "pbkdf2_hmac", compute_when_released)
    return [f"auth.password_file={path}"]


async def hold_callbacks(steps, cleanup):
    """Return the settings of a callback whose answers wait."""

    async def answer(reader, writer):
        await reader.readuntil(b"}")
        await steps.hold("callback")
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
        writer.close()

    server = await cleanup.enter_async_context(await asyncio.start_server(answer, "127.0.0.1", 0))
    url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/"
    return [f"auth.http.url={url}", "auth.http.format=go-auth-status"]  # which carries no permissions


async def close_connection(peer):
    """Close without DISCONNECT, and let the broker notice."""
    peer.drop()
    await peer.gone()
    for _ in range(10):  # the end of the stream is in the broker's socket already
        await asyncio.sleep(0.001)


class Tour:
    """Leads a fleet through the states that its random steps meet only with lucky timing."""

    def __init__(self, fleet):
        self.fleet = fleet
        self.steps = fleet.steps
        self.states = States()

    async def take(self, login_step):
        await self.abandon("abandoned", login_step)
        # A held hash may occupy the only thread, so a later hash cannot overtake it.
        await self.overtake("overtaken", "hook" if login_step == "hash" else login_step)
        await self.follow("behind-login", login_step)
        for name, step in [("behind-will", "will"), ("behind-session-end", "session end")]:
            await self.fleet.connect(name)
            await self.fleet.check()
            await self.follow(name, step)
        await self.follow_commit("behind-commit")
        self.states.require(*STATES)

    async def hold_attempt(self, name, step):
        self.steps.start_holding(only=step)
        await self.fleet.connect(name, may_close=False, may_resume=False)
        await until(lambda: self.steps.held, f"the attempt has not reached the {step}")
        self.steps.is_holding = False

    def count_waiting(self):
        return len(self.fleet.peers) - len(self.fleet.observer.answers)

    async def abandon(self, name, step):
        """Close the connection during *step*. No newer attempt gives the broker another reason to refuse."""
        await self.hold_attempt(name, step)
        peer, task = self.fleet.newest.pop(name)
        task.cancel()
        self.states.meet(name, self.count_waiting())
        await close_connection(peer)
        self.steps.release_all()
        assert await self.fleet.wait_for_answers() == 0x88, "an abandoned attempt was admitted"

    async def overtake(self, name, step):
        """Come online while an older attempt, whose connection stays open, waits for *step*."""
        await self.hold_attempt(name, step)
        await self.fleet.connect(name, may_close=False)
        await self.fleet.newest[name][1]
        self.states.meet(name, self.count_waiting())
        self.steps.release_all()
        assert await self.fleet.wait_for_answers() == 0x88, "an overtaken attempt was admitted"
        await self.fleet.check()

    async def follow(self, name, step):
        """Connect again while an older attempt waits for *step*."""
        await self.hold_attempt(name, step)
        self.states.meet(name, self.count_waiting())
        await self.fleet.connect(name)
        await self.fleet.check()

    async def follow_commit(self, name):
        async with HeldStore(self.fleet.brokers[0]) as store:
            await self.fleet.connect(name)
            await self.fleet.wait_for_answers()
            self.states.meet(name, await store.next_batch() is not None)
            await self.fleet.connect(name)
        await self.fleet.check()


@pytest.mark.parametrize("seed", quick_first(2, range(30)))
@pytest.mark.parametrize("step", ["hash", "callback", "hook", "exchange", "login function"])
@run_async
async def test_newest_attempt_keeps_its_session(step, seed, tmp_path, monkeypatch):
    steps = Steps()
    observer = Observer(steps)
    hooks = [observer, SlowHook(steps)] if step in ("hash", "hook", "exchange") else [observer]
    settings = ["limits.maximum_takeovers=0"]
    options = {}
    async with AsyncExitStack() as cleanup:
        if step == "hash":
            settings += hold_hashes(steps, tmp_path, monkeypatch)
        elif step == "callback":
            settings += await hold_callbacks(steps, cleanup)
            options["password"] = lambda number: b"%d" % number  # no answer comes from the cache
        elif step == "exchange":
            options["properties"] = {"authentication_method": "slow"}
        broker = Broker(load(environ={}, sets=settings, listen=LISTEN), hooks=hooks, store=tmp_path / "db")
        if step == "login function":

            @broker.login
            async def log_in():
                await steps.hold("login function")
                return True

        await cleanup.enter_async_context(broker)
        store = HeldStore(broker)
        fleet = Fleet(seed, [broker], steps, observer, [store.release_commit], **options)
        cleanup.callback(fleet.close)
        await Tour(fleet).take(step)
        steps.start_holding()
        async with store:
            await fleet.shuffle()
        await fleet.check()


@pytest.mark.parametrize("transport", ["tcp", "asyncio", "tls", "ws"])
@pytest.mark.parametrize(
    ("has_will", "rest", "reason", "retained"),
    [
        (True, [], 0x88, None),
        (False, [], 0, None),
        (True, [Publish("status", b"21", retain=True), Disconnect()], 0, b"21"),
    ],
    ids=["gives up", "health check", "does not wait"],
)
@run_async
async def test_abandoned_login_publishes_no_will(transport, has_will, rest, reason, retained, tmp_path):
    """The device may be back under another ClientID, so the abandoned attempt must not publish its will."""
    steps = Steps()
    observer = Observer()
    settings = ["transport.engine=asyncio"] if transport == "asyncio" else []
    context = None
    if transport == "tls":
        authority = trustme.CA()
        authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(tmp_path / "tls.pem")
        settings += [f"tls.certificate={tmp_path / 'tls.pem'}", f"tls.key={tmp_path / 'tls.pem'}"]
        context = ssl.create_default_context()
        authority.configure_trust(context)
    scheme = "tcp" if transport == "asyncio" else transport
    config = load(environ={}, sets=settings, listen=[f"{scheme}://127.0.0.1:0"])
    will = Will("status", b"offline", retain=True) if has_will else None
    data = b"".join(encode(packet, Version.MQTT_5) for packet in [Connect("device", will=will), *rest])
    async with Broker(config, hooks=[observer, SlowHook(steps)]) as broker:
        reader, writer = await asyncio.open_connection("127.0.0.1", port_of(broker), ssl=context)
        peer = SocketPeer(reader, writer)
        if transport == "ws":
            peer.send_raw(UPGRADE)
            await reader.readuntil(b"\r\n\r\n")
            data = bytes([0x82, 0x80 | len(data), 0, 0, 0, 0]) + data
        peer.send_raw(data)
        await until(lambda: steps.held, "the login has not begun")
        await close_connection(peer)
        steps.release_all()
        await until(lambda: observer.answers and not observer.connected, "the connection has not ended")
        assert observer.answers == [reason]
        message = await broker.get_retained("status")
        assert (message and message.payload) == retained


@run_async
async def test_older_attempt_does_not_end_a_newer_offline_session():
    steps = Steps()
    kept = {"clean_start": False, "properties": {"session_expiry_interval": 600}}
    async with Broker(listen=LISTEN, hooks=[SlowHook(steps)]) as broker:
        older, newer, later = [await SocketPeer.open(port_of(broker)) for _ in range(3)]
        older.send(Connect("device", clean_start=True))
        await until(lambda: steps.held, "the login has not begun")
        steps.is_holding = False
        await newer.connect("device", **kept)
        newer.send(Disconnect())
        await newer.expect_end()
        steps.release_all()
        assert (await older.expect(Connack)).reason_code == 0x88
        assert (await later.connect("device", **kept)).session_present
        for peer in (older, newer, later):
            peer.drop()
