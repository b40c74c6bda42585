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
from tests.support.waiting import until

LISTEN = ["tcp://127.0.0.1:0"]
UPGRADE = (
    b"GET /mqtt HTTP/1.1\r\nHost: 127.0.0.1\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
    b"Sec-WebSocket-Key: MDEyMzQ1Njc4OWFiY2RlZg==\r\nSec-WebSocket-Version: 13\r\n"
    b"Sec-WebSocket-Protocol: mqtt\r\n\r\n"
)


def hold_hashes(steps, folder, monkeypatch):
    """Return the settings of a password file whose hashes wait."""
    path = folder / "passwords"
    path.write_text("".join(f"{name}:{hash_pbkdf2(PASSWORD, 20_000)}\n" for name in DEVICES))
    loop = asyncio.get_running_loop()
    compute = hashlib.pbkdf2_hmac

    def compute_when_released(*arguments):
        asyncio.run_coroutine_threadsafe(steps.hold(), loop).result()
        return compute(*arguments)

    monkeypatch.setattr(hashlib, "pbkdf2_hmac", compute_when_released)
    return [f"auth.password_file={path}"]


async def hold_callbacks(steps, cleanup):
    """Return the settings of a callback whose answers wait."""

    async def answer(reader, writer):
        await reader.readuntil(b"}")
        await steps.hold()
        writer.write(b"HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n")
        writer.close()

    server = await cleanup.enter_async_context(await asyncio.start_server(answer, "127.0.0.1", 0))
    return [f"auth.http.url=http://127.0.0.1:{server.sockets[0].getsockname()[1]}/"]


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
                await steps.hold()
                return True

        await cleanup.enter_async_context(broker)
        async with HeldStore(broker) as store:
            fleet = Fleet(seed, [broker], steps, observer, [store.release_commit], **options)
            cleanup.callback(fleet.close)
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
        peer.drop()
        await peer.gone()
        for _ in range(10):  # the end of the stream is in the broker's socket already
            await asyncio.sleep(0.001)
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
