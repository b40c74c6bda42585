"""ChannelClient, and the npm client against the daemon."""

import asyncio
import contextlib
import gc
import subprocess
import sys
from pathlib import Path

import pytest

from broker.channels import ChannelClient, ChannelError
from tests.channels.support import serving
from tests.support.peer import run_async
from tests.support.tools import require, require_tool

JS = Path(__file__).parents[1] / "system/end_to_end" / "js"


@pytest.fixture
def node():
    require((JS / "node_modules" / "@sitnikov").is_dir(), "npm, then run tests/install.sh")
    return require_tool("node", install="nodejs")


@contextlib.contextmanager
def server(*command):
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield next(line.split()[-1] for line in process.stdout if line.startswith("channels at"))
        finally:
            process.kill()


def test_npm_client_with_the_daemon(node, tmp_path):
    flags = ["--listen", "ws://127.0.0.1:0", "--channels", "--set", f"store.path={tmp_path / 'db'}"]
    with server(sys.executable, "-m", "broker", "serve", *flags) as url:
        output = subprocess.check_output([node, JS / "channels.mjs", f"{url}?failures=error"], timeout=60)
    assert output.strip() == b"passed"


async def converse(url):
    async with ChannelClient(url) as a, ChannelClient(url) as b:
        await a.connect("a")
        await b.connect("b")
        assert await a.list_by_role("b") == [b.id]
        outgoing = await a.open(b.id)
        incoming = await anext(b.incoming())
        assert (outgoing.peer_id, incoming.peer_id) == (b.id, a.id)
        payloads = [None, False, 1.5, "é😀", {"error": []}, "x" * 100_000, *range(200)]
        await asyncio.gather(*map(outgoing.send, payloads))
        await incoming.send("back")
        assert await outgoing.receive() == "back"
        await asyncio.gather(outgoing.close(), incoming.close())
        assert [payload async for payload in incoming] == payloads
        with pytest.raises(ChannelError, match="Channel not found"):
            await outgoing.send(1)
        with pytest.raises(ChannelError, match="Target connection not found"):
            await a.open("nobody")
        own = await a.open(a.id)
        await own.send(1)
        assert await own.receive() == 1


@pytest.mark.parametrize("dialect", ["typed", "error"])
@run_async
async def test_conversation(dialect):
    async with serving() as scene:
        await converse(f"{scene.url}?failures={dialect}")


def test_conversation_through_the_npm_server(node):
    with server(node, JS / "channels_server.mjs") as url:
        asyncio.run(converse(url))


@run_async
async def test_errors_and_reconnecting():
    async with serving() as scene, ChannelClient(scene.url) as client:
        with pytest.raises(ChannelError, match="not connected"):
            await client.open("x")
        with pytest.raises(ChannelError, match="HTTP 400"):
            await ChannelClient(scene.url + "?failures=x").connect("a")
        with pytest.raises(ChannelError, match="Role is too long"):
            await client.connect("x" * 257)
        await client.connect("a")
        channel = await client.open(client.id)
        with pytest.raises(ValueError, match="JSON"):
            await channel.send(float("nan"))
        with pytest.raises(ChannelError, match=r"1009.*maximum_message_size"):
            await channel.send("x" * 2**20)
        assert [each async for each in client.incoming()] == [channel]
        assert [payload async for payload in channel] == []
        await client.connect("a")
        assert await client.list_by_role("a") == [client.id] != [channel.peer_id]


@run_async
async def test_a_connected_client_survives_garbage_collection():
    async with serving() as scene:
        await ChannelClient(scene.url).connect("a")
        other = await scene.connect()
        gc.collect()
        await other.expect_nothing()
        assert len((await other.ask("list_by_role", role="a"))["ids"]) == 1


@run_async
async def test_unread_and_abandoned_channels_are_closed():
    async with serving() as scene, ChannelClient(scene.url, maximum_unread_bytes=10) as client:
        await client.connect("a")
        other = await scene.connect("b")
        opening = asyncio.create_task(client.open(other.id))
        await asyncio.sleep(0)
        opening.cancel()
        assert (await other.next())["type"] == "incoming_channel"
        assert (await other.next())["type"] == "channel_closed_notification"
        channel = await client.open(client.id)
        await channel.send("first")
        await channel.send("second")
        assert await channel.receive() == "first"
        with pytest.raises(ChannelError, match="maximum_unread_bytes"):
            await channel.receive()
