"""Once cable has a lock, being local does not open it, and another site cannot use a visitor's cookie."""

import pytest

from broker import WebSocket
from broker.cable import Controller
from tests.cable.support import pubsub, serve
from tests.support.peer import run_async

BROADCAST = {"stream": "inbox/ann", "data": "1"}


class ByCookie(Controller):
    authenticates = True

    async def connect(self, connection):
        connection.identity = connection.headers.get("cookie", "")


class NamesVisitors(ByCookie):
    authenticates = False


@pytest.mark.parametrize(
    ("settings", "reads_unsigned", "statuses"),
    [
        ({}, True, [201, 201]),
        ({"controller": NamesVisitors()}, True, [201, 201]),
        ({"controller": ByCookie()}, False, [401, 401]),
        ({"anonymous": True}, False, [401, 401]),
        ({"streams_secret": "s"}, False, [401, 401]),
        ({"anonymous": True, "public_streams": "everywhere"}, True, [401, 401]),
        ({"broadcast_key": "k" * 16}, True, [401, 401]),
        ({"api_key": "k" * 16}, True, [401, 401]),
    ],
)
@run_async
async def test_local_program(settings, reads_unsigned, statuses):
    async with serve(**settings) as server:
        client = await server.connect()
        assert await client.subscribe(pubsub("inbox/ann")) == reads_unsigned
        assert [
            await server.post(BROADCAST, path=path) for path in ("/_broadcast", "/api/publish")
        ] == statuses


@pytest.mark.parametrize(
    "settings", [{"controller": ByCookie()}, {"controller": NamesVisitors(), "anonymous": True}]
)
@pytest.mark.parametrize(
    ("headers", "origins", "is_admitted"),
    [
        ({"Origin": "https://other.example", "Cookie": "ann"}, (), False),
        ({"Origin": "null", "Cookie": "ann"}, (), False),
        ({"Origin": "https://other.example", "Cookie": "ann"}, ("https://other.example",), True),
        ({"Origin": "http://127.0.0.1:3000", "Cookie": "ann"}, (), True),
        ({"Origin": "https://other.example"}, (), True),
        ({"Cookie": "ann"}, (), True),
    ],
)
@run_async
async def test_cookie(settings, headers, origins, is_admitted, caplog):
    async with serve(sections={"websocket": WebSocket(origins=origins)}, **settings) as server:
        client = await server.connect(headers=headers)
        assert (client.first["type"] == "welcome") == is_admitted
    assert ("websocket.origins" in caplog.text) != is_admitted
