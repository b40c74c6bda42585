"""A Rails application, played back from rails_calls.json.

The file holds the calls of `visit` to Rails 6.1.7 with anycable-rails 1.6.2 and anycable-core 1.6.4, and the
exact replies. The keys, tokens and signed names below come from those gems and turbo-rails 2.0.11.
"""

import json
import re
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from broker.config.loading import load
from tests.cable.support import PROXIED, goodbye, serve
from tests.support.peer import run_async
from tests.support.waiting import until

# The secret that the gem generates for development is short.
pytestmark = pytest.mark.filterwarnings("ignore:The HMAC key is")

SECRET = "anycable-local-secret"
RPC_KEY = "788f3a60c3209c0aa1dd18e20fd2310337950f0813a250749c540971992dc456"
BROADCAST_KEY = {"Authorization": "Bearer 1f5688bfc1cfa36e7af93a9674227cbeb151a5c10160a728f622737a66e194fb"}
TOKEN = (
    "eyJhbGciOiJIUzI1NiJ9.eyJleHQiOiJ7XCJ1c2VyXCI6XCJqd3RcIn0iLCJleHAiOjQxMDI0NDQ4MDB9"
    ".g2AUugWQ_iabmftQalwCefsv2oLeKBX1P3_sGNnhel8"
)
EXPIRED_TOKEN = (
    "eyJhbGciOiJIUzI1NiJ9.eyJleHQiOiJ7XCJ1c2VyXCI6XCJqd3RcIn0iLCJleHAiOjF9"
    ".RgcDdUTKTVnV3Csv0aRZQ9b9nKE7LVz_oO_XdYAsFX4"
)
SIGNED_BOARD = "ImJvYXJkOjEi--94ce9c1c362d0a2eb75632339bc9dd3ee6c21285b44c4ee1fee5ec461c9e1820"
TURBO_ELEMENT = '<turbo-stream action="remove" target="card_7"></turbo-stream>'
TURBO_BROADCAST = {
    "stream": "board:1",
    "data": r'"\u003cturbo-stream action=\"remove\" target=\"card_7\"\u003e\u003c/turbo-stream\u003e"',
}
REMOTE_DISCONNECT = {"command": "disconnect", "payload": {"identifier": '{"user":"jwt"}', "reconnect": True}}
RECORDING = Path(__file__).with_name("rails_calls.json")


def chat(room):
    return json.dumps({"channel": "ChatChannel", "room": room})


def turbo(**params):
    return json.dumps({"channel": "Turbo::StreamsChannel", **params})


@asynccontextmanager
async def rails(answer):
    """Serve the coroutine *answer*. Yield the URL and the calls, without the ports and sids in their URLs."""
    calls = []

    async def handle(request):
        assert request.headers["Authorization"] == f"Bearer {RPC_KEY}"
        reply = await answer(request)
        body = await request.json()
        body["env"]["url"] = re.sub(r":\d+|\?.*", "", body["env"]["url"])
        calls.append({"path": request.path, "request": body, "reply": reply})
        return web.Response(body=reply.encode())

    async with RawTestServer(handle, host="127.0.0.1") as server:
        yield str(server.make_url("/_anycable")), calls


async def visit(server, calls):
    async def disconnected(count):
        await until(lambda: sum(call["path"].endswith("disconnect") for call in calls) == count)

    assert (await server.connect()).first == goodbye("unauthorized", False)
    old = await server.connect(headers={"Cookie": "user=ada", **PROXIED})
    assert await old.subscribe(chat("1"))
    assert not await old.subscribe(chat("secret"))
    assert await old.subscribe(turbo(signed_stream_name=SIGNED_BOARD))  # without a call
    assert not await old.subscribe(turbo(signed_stream_name="ImEi--0"))  # Rails may have another key
    await old.close()
    await disconnected(1)

    new = await server.connect(f"sid={old.sid}", headers={"Cookie": "user=ada", **PROXIED})
    assert new.first["restored_ids"] == [chat("1"), turbo(signed_stream_name=SIGNED_BOARD)]
    new.send("message", chat("1"), data='{"action":"boom"}')
    new.send("message", chat("1"), data='{"action":"whoami"}')
    assert await new.take(1) == [{"user": "ada", "room": "1"}]
    assert await server.post(TURBO_BROADCAST, BROADCAST_KEY) == 201
    assert await new.take(1) == [TURBO_ELEMENT]
    new.send("unsubscribe", chat("1"))
    assert await new.drain() == []
    await new.close()
    await disconnected(2)

    assert (await server.connect(f"jid={EXPIRED_TOKEN}")).first == goodbye("token_expired", False)
    holder = await server.subscriber(chat("2"), query=f"jid={TOKEN}")
    assert await server.post(REMOTE_DISCONNECT, BROADCAST_KEY) == 201
    assert await holder.receive() == goodbye("remote", True)
    await disconnected(3)


@pytest.mark.parametrize("statuses", ["names", "numbers"])
@run_async
async def test_recorded_visit(statuses):
    recorded = json.loads(RECORDING.read_text())
    login = recorded[1]
    for call in recorded[6:10]:  # the restored connection was recorded without its cookie and its login
        call["request"]["env"]["headers"] = login["request"]["env"]["headers"]
    recorded.insert(6, dict(login))
    if statuses == "numbers":  # as the gem asks of protobuf, which obeys in newer versions
        for call in recorded:
            reply = json.loads(call["reply"])
            reply["status"] = ["ERROR", "SUCCESS", "FAILURE"].index(reply.get("status", "ERROR"))
            call["reply"] = json.dumps(reply)
    replies = (call["reply"] for call in recorded)

    async def answer(request):
        return next(replies)

    async with rails(answer) as (url, calls), serve(secret=SECRET, rpc_url=url, restore_hold=0.1) as server:
        await visit(server, calls)
    assert calls == recorded


@run_async
async def test_turbo_streams_without_an_application():
    async with serve(secret=SECRET, anonymous=True, public_streams="everywhere") as server:
        client = await server.subscriber(turbo(signed_stream_name=SIGNED_BOARD), headers=PROXIED)
        for params in ({}, {"stream_name": "board:1"}, {"signed_stream_name": SIGNED_BOARD[:-1]}):
            assert not await client.subscribe(turbo(**params))
        assert await server.post(TURBO_BROADCAST, BROADCAST_KEY) == 201
        assert await client.take(1) == [TURBO_ELEMENT]


def test_recipe_is_a_valid_configuration(tmp_path):
    page = (Path(__file__).parents[2] / "docs" / "messaging/cable.md").read_text()
    path = tmp_path / "broker.toml"
    path.write_text(re.search(r"```toml\n(.*?)```", page, re.DOTALL)[1])
    assert load(str(path), environ={}).cable.secret == SECRET
