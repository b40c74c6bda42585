"""Authentication, limits, framing and the end of a connection."""

import asyncio
import ssl

import pytest
import trustme

from broker import Broker, ChannelsConfig, Config, ConfigError, HookBase, NotAuthorized
from broker.outgoing.websocket import UpgradeRefused
from tests.channels.support import serving
from tests.support.peer import Peer, run_async
from tests.support.waiting import until
from tests.transport.web import masked, upgrade

LIST = '{"type":"list_by_role","role":"é"}'.encode()


class Recorder(HookBase):
    def __init__(self):
        self.connected = []
        self.ended = {}

    async def on_connected(self, client):
        self.connected.append((client.client_id, client.protocol, client.user_name))

    async def on_disconnect(self, client, reason, text):
        await asyncio.sleep(0)
        self.ended[client.client_id] = (client.ended_by, reason)


class Passwords(HookBase):
    async def on_connect(self, client, connect):
        await asyncio.sleep(0)
        if (connect.user_name, connect.password) != ("user", b"p:w"):
            raise NotAuthorized("wrong password")


async def status(scene, **options):
    try:
        await scene.connect(**options)
    except UpgradeRefused as refusal:
        return refusal.status
    return 101


def test_a_websocket_listener_is_required():
    with pytest.raises(ConfigError, match="needs a WebSocket listener"):
        Broker(Config(channels=ChannelsConfig(enabled=True)))


@pytest.mark.parametrize(
    ("settings", "headers", "expected"),
    [
        ([], {"Origin": "http://localhost:3000"}, 101),
        ([], {"Origin": "https://other.example"}, 401),
        ([], {"Origin": "null"}, 401),
        ([], {"X-Forwarded-For": "192.0.2.1"}, 401),
        ([], {"Authorization": "Basic !"}, 400),
        (["protocol.anonymous=never"], {}, 401),
        (["protocol.anonymous=everywhere"], {"Origin": "https://other.example"}, 101),
        (["websocket.origins=https://app.example"], {"Origin": "https://app.example"}, 101),
        (["websocket.origins=https://app.example"], {"Origin": "https://other.example"}, 403),
    ],
)
@run_async
async def test_trust(settings, headers, expected):
    async with serving(*settings) as scene:
        assert await status(scene, headers=headers) == expected


@run_async
async def test_credentials_reach_the_hooks():
    recorder = Recorder()
    async with serving(hooks=[Passwords(), recorder]) as scene:
        assert await status(scene, query="?username=user&password=no") == 401
        for query in ("?username=%ff", "?username=%00", "?failures=other"):
            assert await status(scene, query=query) == 400
        a = await scene.connect("a", "?username=user&password=p%3Aw")
        scene.url = scene.url.replace("//", "//user:p%3Aw@")
        b = await scene.connect("b", headers={"Sec-WebSocket-Protocol": "other, channels-v1"})
        assert [each.headers.get("sec-websocket-protocol") for each in (a, b)] == [None, "channels-v1"]
        assert recorder.connected == [(each.id, "channels", "user") for each in (a, b)]


@pytest.mark.parametrize(
    "limit", ["connections", "connections_per_address", "connections_per_user", "connect_rate"]
)
@run_async
async def test_capacity_limits(limit):
    recorder = Recorder()
    async with serving(f"capacity.maximum_{limit}=1", hooks=[recorder]) as scene:
        first = await scene.connect(query="?username=u")
        assert await status(scene, query="?username=u") == 503
        if limit == "connections":
            assert (await Peer(scene.broker).connect("mqtt")).reason_code == 0x97
        first.abort()
        await until(lambda: recorder.ended)
        await scene.advance(1)
        assert await status(scene, query="?username=u") == 101


@pytest.mark.parametrize(
    ("how", "ending"), [("close", ("client", 0)), ("cut", ("network", 0x80)), ("kick", ("server", 0x98))]
)
@run_async
async def test_the_end_of_a_connection_closes_its_channels(how, ending):
    recorder = Recorder()
    async with serving(hooks=[recorder]) as scene:
        a, b, first = await scene.pair()
        second = (await a.ask("open", targetId=b.id))["channelId"]
        if how == "kick":
            assert await scene.broker.disconnect(b.id)
            assert (await b.closed())[0] == 1008
        elif how == "cut":
            b.abort()
        else:
            b.send_close()
            await b.closed()
        for channel in (first, second):
            assert await a.next() == {"type": "channel_closed_notification", "channelId": channel}
        assert (await a.ask("list_by_role", role="b"))["ids"] == []
        assert (await a.ask("open", targetId=b.id))["error"] == "Target connection not found"
        closed, _ = await asyncio.gather(a.closed(), scene.broker.stop())
        assert closed[0] == 1001
        assert recorder.ended == {b.id: ending, a.id: ("server", 0x8B)}


@run_async
async def test_stop_interrupts_hooks_that_hang():
    waiting = asyncio.Event()

    class Hanging(HookBase):
        async def on_connect(self, client, connect):
            if connect.user_name:
                waiting.set()
                await asyncio.Future()

        async def on_disconnect(self, client, reason, text):
            await asyncio.Future()

    async with serving("capacity.grace_time=0", "capacity.hook_timeout=3600", hooks=[Hanging()]) as scene:
        await scene.connect("a")
        connecting = asyncio.create_task(scene.connect(query="?username=u"))
        await waiting.wait()
        await scene.broker.stop()
        with pytest.raises(ConnectionError):
            await connecting
        assert asyncio.all_tasks() == {asyncio.current_task()}


@run_async
async def test_two_unanswered_pings_close_a_connection():
    async with serving() as scene:
        a, silent, _ = await scene.pair()
        for _ in range(2):
            await scene.advance(20)
            assert await silent.reader.readexactly(2) == b"\x89\x00"
            await a.expect_nothing()
        await scene.advance(20)
        assert await silent.closed() == (1008, "no answer to pings")
        assert (await a.next())["type"] == "channel_closed_notification"


@run_async
async def test_framing():
    async with serving() as scene:
        client = await scene.connect()
        client.writer.write(
            masked(1, LIST[:-3], False) + masked(9, b"hi") + masked(0, LIST[-3:]) + masked(2, LIST)
        )
        assert await client.reader.readexactly(4) == b"\x8a\x02hi"
        assert await client.next() == await client.next() == {"type": "connections", "ids": []}
        too_large = b"\x81\xff" + (2**20 + 1).to_bytes(8) + bytes(4)
        for data, code in [(too_large, 1009), (masked(1, b'"\xff"'), 1007), (b"\x81\x08unmasked", 1002)]:
            other = await scene.connect()
            other.writer.write(data)
            assert (await other.closed())[0] == code
        client.writer.write(masked(1, b"{", False) + masked(9))
        await client.reader.readexactly(2)
        await scene.advance(30)
        assert await client.closed() == (1008, "incomplete message (limits.partial_packet_timeout)")


@run_async
async def test_a_request_sent_with_the_upgrade_is_answered():
    async with serving(hooks=[Recorder()]) as scene:
        reader, writer = await asyncio.open_connection(*scene.broker.addresses[1][5:].split(":"))
        writer.write(upgrade(first="GET /channels/ HTTP/1.1") + masked(1, LIST))
        writer.write_eof()
        assert (await reader.read()).endswith(b'"ids":[]}')
        writer.close()


async def fill(sender, channel):
    """Send until the recipient is full. Return the number of confirmed messages."""
    for number in range(500):
        reply = await sender.ask("message", id=number, channelId=channel, payload=[number, "x" * 100_000])
        if "error" in reply:
            assert reply["error"] == "Recipient is too slow"
            return number
    pytest.fail("the recipient's buffer is unbounded")


@pytest.mark.parametrize(("scheme", "engine"), [("ws", "auto"), ("ws", "asyncio"), ("wss", "auto")])
@run_async
async def test_a_slow_recipient_gets_every_confirmed_message(scheme, engine, tmp_path):
    settings = [f"transport.engine={engine}"]
    context = None
    if scheme == "wss":
        authority = trustme.CA()
        authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(tmp_path / "cert.pem")
        settings.append(f"tls.certificate={tmp_path / 'cert.pem'}")
        context = ssl.create_default_context(cadata=authority.cert_pem.bytes().decode())
    async with serving(*settings, scheme=scheme) as scene:
        a, b, channel = await scene.pair(ssl=context)
        confirmed = await fill(a, channel)
        assert 4_000_000 < scene.broker._core.budget.used < 4_400_000
        b.send(LIST.decode())
        assert [(await b.next())["payload"][0] for _ in range(confirmed)] == list(range(confirmed))
        assert (await b.next())["type"] == "connections"
        assert (await a.ask("message", channelId=channel))["type"] == "channel_message_sent"


@run_async
async def test_a_stalled_recipient_stays_within_the_budget_and_is_closed():
    async with serving("capacity.maximum_bytes=1MiB") as scene:
        a, b, channel = await scene.pair()
        await fill(a, channel)
        assert scene.broker._core.budget.used < 2**20
        for _ in range(3):  # the kernel may have taken a little more since the last check
            await scene.advance(30)
        assert (await b.closed())[0] == 1013
        assert (await a.next())["type"] == "channel_closed_notification"


@run_async
async def test_a_client_that_ignores_its_replies_is_not_read():
    async with serving("limits.maximum_outbound_bytes=100000") as scene:
        client, other, _ = await scene.pair()
        for number in range(200):
            client.send(f'{{"type":"close","id":[{number},"{"x" * 50_000}"]}}')
        budget = scene.broker._core.budget
        await until(lambda: budget.used > 100_000)
        for _ in range(200):
            await other.expect_nothing()
            assert budget.used < 300_000
        assert [(await client.next())["replyTo"][0] for _ in range(200)] == list(range(200))
