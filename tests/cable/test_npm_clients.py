"""@anycable/core, @rails/actioncable and @anycable/serverless-js, with cut sockets and a killed broker."""

import asyncio
import random

import aiohttp
import pytest

from broker import HookBase
from tests.cable.npm_clients import node, subscriber
from tests.cable.support import SECRET, WAIT, Proxy, pubsub, serve
from tests.support.peer import run_async
from tests.support.process import daemon


@run_async
async def test_plain_clients():
    async with (
        serve() as server,
        subscriber("rails", server.url) as rails,
        subscriber("plain", server.url) as plain,
    ):
        await server.broadcast("s", {"a": [1]})
        await server.broker.publish("s", "grüße")
        for client in (rails, plain):
            assert await client.wait("message", 2) == [{"a": [1]}, "grüße"]
            assert not client.events["disconnect"]


@pytest.mark.full
@run_async
async def test_idle_clients_stay_connected():
    """The clients expect pings in real time, so the broker runs outside this test's `SteadyLoop`."""
    with daemon("serve", "--listen", "ws://127.0.0.1:0", "--cable") as running:
        address = f"127.0.0.1:{running.port()}"
        async with (
            subscriber("rails", f"ws://{address}/cable") as rails,
            subscriber("plain", f"ws://{address}/cable") as plain,
            aiohttp.ClientSession(raise_for_status=True) as http,
        ):
            await asyncio.sleep(13)  # without pings, both would reconnect
            await http.post(f"http://{address}/_broadcast", json={"stream": "s", "data": "1"})
            for client in (rails, plain):
                assert await client.wait("message") == [1]
                assert not client.events["disconnect"]


@pytest.mark.parametrize("library", ["extended", "forgetful"])
@run_async
async def test_catching_up_presence_and_whispers(library):
    async with serve() as server, Proxy(server.port) as proxy, subscriber(library, proxy.url) as client:
        watcher = await server.subscriber()
        client.send("join", 7, {"name": "Ada"})
        client.send("whisper", "psst")
        client.send("members")
        assert await client.wait("members") == [{"7": {"name": "Ada"}}]
        await server.broadcast("s", 1)
        await client.wait("message")
        proxy.cut(None)
        for number in (2, 3, 4):
            await server.broadcast("s", number)
        proxy.target = server.port
        assert await client.wait("connect", 2) == [False, library == "extended"]
        await server.broadcast("s", 5)
        assert await client.wait("message", 5) == [1, 2, 3, 4, 5]
        assert await watcher.take(7) == ["presence", "psst", 1, 2, 3, 4, 5]


@run_async
async def test_cut_before_the_first_confirmation_repeats_nothing():
    subscribed = []

    class Cut(HookBase):
        def on_subscribed(self, client, request, reason, identifier):
            if not subscribed:
                proxy.cut(None)
            subscribed.append(request)

    async with (
        serve(Cut()) as server,
        Proxy(server.port) as proxy,
        node("cable_client.mjs", "extended", proxy.url, pubsub()) as client,
    ):
        await client.wait("disconnect")
        await server.broadcast("s", 1)
        proxy.target = server.port
        await client.wait("subscribed")
        await server.broadcast("s", 2)
        assert await client.wait("message", 2) == [1, 2]
        assert client.events["connect"] == [False, True]


@pytest.mark.parametrize(("seed", "lives"), [(1, 2), pytest.param(2, 8, marks=pytest.mark.full)])
@run_async
async def test_no_loss_repeat_or_reordering_with_cuts_and_kills(seed, lives, tmp_path):
    chance = random.Random(seed)
    flags = (
        "serve",
        "--listen",
        "ws://127.0.0.1:0",
        "--cable",
        f"--set=store.path={tmp_path / 'db'}",
    )
    sent = []
    async with (
        Proxy(None) as proxy,
        node("cable_client.mjs", "extended", proxy.url, pubsub()) as restoring,
        node("cable_client.mjs", "forgetful", proxy.url, pubsub()) as forgetful,
        aiohttp.ClientSession() as http,
    ):
        clients = (restoring, forgetful)

        async def broadcast(port):
            sent.append(len(sent) + 1)
            body = {"stream": "s", "data": str(sent[-1])}
            async with http.post(f"http://127.0.0.1:{port}/_broadcast", json=body) as response:
                assert response.status == 201
            for client in clients:  # stay within the default history of 100 messages
                await client.wait("message", max(1, len(sent) - 80))

        for _ in range(lives):
            with daemon(*flags) as running:  # ends with SIGKILL
                port = proxy.target = await asyncio.to_thread(running.port)
                for client in clients:
                    await client.wait("subscribed")
                for _ in range(150):
                    await broadcast(port)
                    await asyncio.sleep(0.003)
                    if chance.random() < 0.05:
                        proxy.cut(port)
                for client in clients:
                    await client.wait("message", len(sent))
                proxy.cut(None)
                for _ in range(5):  # only the store has these
                    await broadcast(port)
        with daemon(*flags) as running:
            proxy.target = await asyncio.to_thread(running.port)
            await broadcast(proxy.target)
            for client in clients:
                assert await client.wait("message", len(sent)) == sent
                assert len(client.events["connect"]) > lives
                assert not client.events["history_not_found"]
            assert restoring.events["connect"][-1] is True
            proxy.cut(None)


@run_async
async def test_serverless_application():
    chat = '{"channel":"Chat","room":1}'
    async with node("--import", "tsx", "cable_app.mjs", SECRET, "key") as app:
        (port,) = await app.wait("port")
        settings = {"rpc_url": f"http://127.0.0.1:{port}", "jwt_secret": SECRET, "broadcast_key": "key"}
        async with (
            serve(rpc_timeout=WAIT, **settings) as server,
            Proxy(server.port) as proxy,
            subscriber("extended", proxy.url, chat) as client,
        ):
            client.send("perform", "count")
            await client.wait("message")
            proxy.cut(None)
            app.send(f"http://127.0.0.1:{server.port}/_broadcast", "chat/1", {"missed": True})
            await app.wait("sent")
            await app.wait("call", 4)
            proxy.target = server.port
            await client.wait("message", 2)
            client.send("perform", "count")
            expected = [{"user": "ada", "count": 1}, {"missed": True}, {"user": "ada", "count": 2}]
            assert await client.wait("message", 3) == expected
            calls = await app.wait("call", 6)
            assert calls == ["connect", "subscribe", "message", "disconnect", "connect", "message"]

            grace = await server.subscriber(chat, query=f"jid={app.events['token'][0]}")
            grace.send("message", chat, data='{"action":"count"}')
            assert await grace.take(1) == [{"user": "grace", "count": 1}]
            assert (await app.wait("call", 8))[6:] == ["subscribe", "message"]
            assert not await grace.subscribe('{"channel":"Chat"}')

            stranger = await server.connect()
            assert stranger.first == {"type": "disconnect", "reason": "unauthorized"}
            assert await stranger.close_code() == 1000
