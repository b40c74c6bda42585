"""Mapped channels, Python controllers, and the details of HTTP RPC against a scripted application."""

import asyncio
import json
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from broker import HookBase, NotAuthorized
from broker.cable import Controller
from tests.cable.support import PROXIED, Server, goodbye, serve, summary
from tests.support.peer import run_async
from tests.support.waiting import until

WELCOME = {"status": 1, "transmissions": ['{"type":"welcome"}'], "env": None}
CONFIRM = {
    "status": 1,
    "transmissions": ['{"type":"confirm_subscription","identifier":"A"}'],
    "streams": ["s"],
}


@pytest.mark.parametrize(
    ("identifier", "stream"),
    [
        ('{"channel":"Chat","id":42}', "chat_42"),
        ("Chat/42", "chat_42"),
        ("Pair/a/b", "b/a"),
        ("Chat/{id}", "chat_{id}"),
        ("Chat", None),
        ("Pair/a", None),
        ('{"channel":"Chat","id":"1/admin"}', None),
        ('{"channel":"Chat","id":[]}', None),
    ],
)
@run_async
async def test_channel_streams(identifier, stream):
    async with serve(channel_streams=["Chat=chat_{id}", "Pair = {1}/{0}"]) as server:
        client = await server.connect()
        assert await client.subscribe(identifier) == bool(stream)
        if stream:
            await server.broadcast(stream, "x")
            assert await client.take(1) == ["x"]


@run_async
async def test_controller_in_the_documentation():
    page = (Path(__file__).parents[2] / "docs" / "messaging/cable.md").read_text()
    source = page.partition("```python\n")[2].partition("asyncio.run")[0]
    names = {}
    exec(source.replace(":8080", ":0"), names)
    async with names["broker"] as broker:
        identifier = '{"channel":"Chat","room":1}'
        client = await Server(broker, None).subscriber(identifier)
        client.send("message", identifier, data='{"action":"speak","text":"hi"}')
        assert await client.take(1) == [{"text": "hi"}]
        await client.close()


class Rooms(Controller):
    def __init__(self):
        self.calls = []
        self.answer = asyncio.Event()

    async def connect(self, connection):
        self.calls.append("connect")
        connection.identity = connection.headers.get("cookie", "")
        return connection.identity != "banned"

    async def subscribe(self, channel):
        self.calls.append(f"subscribe {channel.name}")
        if channel.name == "Slow":
            await self.answer.wait()
        if channel.name == "Broken":
            raise RuntimeError("a bug")
        channel.state["room"] = "lobby"
        channel.stream_from("lobby")

    async def perform(self, channel, data):
        channel.transmit(f"{channel.connection.identity} left {channel.state['room']}")
        channel.stop_all_streams()
        channel.stream_from(data)
        channel.state["room"] = data

    async def unsubscribe(self, channel):
        self.calls.append(f"unsubscribe {channel.name}")

    async def disconnect(self, connection):
        self.calls.append("disconnect")


@run_async
async def test_python_controller_keeps_its_state_over_a_restore(caplog):
    rooms = Rooms()
    async with serve(controller=rooms) as server:
        old = await server.subscriber("Room", headers={"Cookie": "ada"})
        old.send("message", "Room", data="attic")
        assert await old.take(1) == ["ada left lobby"]
        for stream in ("lobby", "attic"):
            await server.broadcast(stream, stream)
        assert summary(await old.drain()) == ["attic"]
        await old.close()
        new = await server.connect(f"sid={old.sid}", {"Cookie": "ada"})
        new.send("message", "Room", data="cellar")
        assert await new.take(1) == ["ada left attic"]
        assert rooms.calls == ["connect", "subscribe Room", "disconnect", "connect"]
        assert not await new.subscribe("Broken")
        assert "Rooms.subscribe: RuntimeError: 'a bug'" in caplog.text


@pytest.mark.parametrize("authenticates", [False, True])
@run_async
async def test_controller_admits_remote_clients_only_if_it_says_that_it_authenticates(authenticates):
    rooms = Rooms()
    rooms.authenticates = authenticates
    async with serve(controller=rooms) as server:
        assert (await server.connect(headers={"Cookie": "banned"})).first == goodbye("unauthorized", False)
        assert (await server.connect(headers=PROXIED)).first["type"] == (
            "welcome" if authenticates else "disconnect"
        )
    assert rooms.calls.count("disconnect") == authenticates


@run_async
async def test_asking_does_not_delay_other_identifiers_and_unsubscribe_drops_the_answer():
    rooms = Rooms()
    async with serve(controller=rooms) as server:
        client = await server.connect()
        for command in ("subscribe", "subscribe", "unsubscribe"):
            client.send(command, "Slow")
        assert await client.subscribe("Room")
        rooms.answer.set()
        assert await client.drain() == []
        assert rooms.calls == ["connect", "subscribe Slow", "subscribe Room", "unsubscribe Slow"]


@asynccontextmanager
async def application(*replies):
    """Answer with *replies* in turn, then with success. A number is an HTTP status; None never answers."""
    calls = []
    script = iter(replies)

    async def handle(request):
        calls.append({"path": request.path, "http": request.headers, **await request.json()})
        reply = next(script, {"status": 1})
        if reply is None:
            await asyncio.Event().wait()
        return web.Response(status=reply) if isinstance(reply, int) else web.json_response(reply)

    async with RawTestServer(handle, host="127.0.0.1") as server:
        yield str(server.make_url("/rpc/")), calls


@run_async
async def test_rpc_requests_carry_the_merged_state():
    replies = [
        {**WELCOME, "env": {"cstate": {"a": "1", "b": "2"}}},
        {
            **CONFIRM,
            "env": {"cstate": {"a": ""}, "istate": {"$p": "s"}},
            "presence": {"type": "join", "id": "7", "info": "[1]"},
        },
        {"status": 1, "stopped_streams": ["s"]},
        {"status": 1, "disconnect": True},
    ]
    async with application(*replies) as (url, calls), serve(rpc_url=url, rpc_key="key") as server:
        client = await server.subscriber("A", query="q=1", headers={"Cookie": "c=1", **PROXIED})
        assert client.first == {"type": "welcome", "sid": calls[0]["http"]["x-anycable-meta-sid"]}
        assert (await client.receive())["message"] == {"type": "join", "id": "7", "info": [1]}
        assert not await client.subscribe()  # $pubsub is not passed on
        client.send("message", "A", data="stop")
        assert await client.drain() == []
        await server.broadcast("s", "x")
        client.send("message", "A", data="close")
        assert await client.close_code() == 1000
    assert [call["path"] for call in calls] == ["/rpc/connect", *["/rpc/command"] * 3, "/rpc/disconnect"]
    message, last = calls[2], calls[-1]
    assert (message["http"]["Authorization"], message["http"]["x-anycable-meta-protov"]) == (
        "Bearer key",
        "v1",
    )
    assert (message["command"], message["data"], message["connection_identifiers"]) == (
        "message",
        "stop",
        "{}",
    )
    assert message["env"] == {
        "url": f"http://127.0.0.1:{server.port}/cable?q=1",
        "headers": {"cookie": "c=1", "REMOTE_ADDR": "127.0.0.1"},
        "cstate": {"b": "2"},
        "istate": {"$p": "s"},
    }
    assert (last["subscriptions"], json.loads(last["env"]["istate"]["A"])) == (["A"], {"$p": "s"})


@pytest.mark.parametrize("failure", [500, 200, [], {"error_msg": "no"}, {"status": 1, "streams": [7]}])
@run_async
async def test_rpc_errors_are_not_retried(failure, caplog):
    async with application(failure, WELCOME, failure, CONFIRM) as (url, calls), serve(rpc_url=url) as server:
        assert await (await server.connect(greeted=False)).close_code() == 1011
        client = await server.connect()
        client.send("subscribe", "A")
        await until(lambda: "RpcController.subscribe" in caplog.text)
        assert await client.drain() == []
        assert await client.subscribe("A")
        assert len(calls) == 4


@run_async
async def test_rpc_timeout(caplog):
    async with application(None) as (url, _), serve(rpc_url=url, rpc_timeout=0.2) as server:
        assert await (await server.connect(greeted=False)).close_code() == 1011
        assert "RpcController.connect" in caplog.text


@run_async
async def test_hook_overrules_the_application():
    class Closed(HookBase):
        async def on_subscribe(self, client, request):
            raise NotAuthorized("closed")

    async with application(WELCOME, CONFIRM) as (url, calls), serve(Closed(), rpc_url=url) as server:
        assert not await (await server.connect()).subscribe("A")
        await until(lambda: calls[-1]["command"] == "unsubscribe")
