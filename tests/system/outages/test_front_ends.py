"""Each front end tells an outage from a refusal, so that a sender knows whether to try again."""

import json
from functools import partial

import aiohttp
import pytest

from broker import Broker, MqttError, NotAuthorized, ReasonCode, Unavailable
from broker.config import load
from broker.outgoing.websocket import ConnectionClosed
from tests.cable.support import serve
from tests.channels.support import serving
from tests.support.peer import run_async
from tests.system.outages.hooks import Database

errors = pytest.mark.parametrize(
    ("error", "is_outage"),
    [
        (Unavailable, True),
        (ConnectionError, True),
        (partial(MqttError, reason=ReasonCode.SERVER_UNAVAILABLE), True),
        (NotAuthorized, False),
        (KeyError, False),  # programs deny in this way
    ],
    ids=["declared", "suspected", "code", "refusal", "bug"],
)


@pytest.fixture(autouse=True)
def expect_tracebacks(caplog):
    yield
    caplog.get_records("call").clear()


@errors
@pytest.mark.parametrize(
    ("event", "refusal"), [("on_connect", 401), ("may_publish", 403), ("on_publish", 403), ("on_taken", 403)]
)
@run_async
async def test_http_broadcast(event, refusal, error, is_outage):
    database = Database([event])
    async with serve(*database.make_hooks()) as server:
        database.error = error
        assert await server.post({"stream": "s", "data": "1"}) == (503 if is_outage else refusal)


@errors
@run_async
async def test_http_presence(error, is_outage):
    database = Database(["on_subscribe"])
    async with serve(*database.make_hooks()) as server:
        database.error = error
        assert (await server.request("GET", "/api/presence/s/users")).status == (503 if is_outage else 403)


@pytest.mark.parametrize(("error", "expected"), [(Unavailable, 1013), (NotAuthorized, "reject_subscription")])
@run_async
async def test_cable_subscription(error, expected):
    database = Database(["on_subscribe"])
    async with serve(*database.make_hooks()) as server:
        client = await server.connect()
        database.error = error
        client.send("subscribe")
        try:
            answer = (await client.receive())["type"]
        except ConnectionClosed as closed:
            answer = closed.code
        assert answer == expected


@errors
@run_async
async def test_admin_publish(error, is_outage):
    database = Database(["on_taken"])
    config = load(None, {}, ["listen=memory:", "http.listen=0"])
    async with Broker(config, hooks=database.make_hooks()) as broker, aiohttp.ClientSession() as http:
        database.error = error
        body = json.dumps({"topic": "t", "payload": "x"})
        async with http.post(f"{broker.http_address}/api/v1/publish", data=body) as response:
            assert response.status == (503 if is_outage else 400)


@errors
@run_async
async def test_channels(error, is_outage):
    database = Database(["may_publish"])
    async with serving(hooks=database.make_hooks()) as scene:
        new, app, printer = await scene.connect(), await scene.connect("app"), await scene.connect("printer")
        requests = [
            partial(new.ask, "register", role="x"),
            partial(app.ask, "list_by_role", role="printer"),
            partial(app.ask, "open", targetId=printer.id),
        ]
        for ask in requests:
            database.error = error
            assert (await ask())["error"] == ("Try again later" if is_outage else "Not authorized")
            database.error = None
            assert "error" not in await ask()
