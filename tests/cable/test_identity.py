"""A client library sends its former sid by itself, so the sid must never decide who the client is."""

import json
import time
from contextlib import asynccontextmanager
from urllib.parse import parse_qs, urlsplit

import jwt
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from broker.cable import Controller
from tests.cable.npm_clients import node
from tests.cable.support import PROXIED, SECRET, goodbye, serve
from tests.support.peer import Clock, run_async

INBOX = json.dumps({"channel": "Inbox"})
REFUSED = goodbye("unauthorized", False)


def find_key(url, headers):
    """Return the visitor's key, without the part after a dot, which changes with each request."""
    from_query = parse_qs(urlsplit(url).query).get("key", [""])[0]
    return (headers.get("cookie", "").partition("key=")[2] or from_query).partition(".")[0]


class Site(Controller):
    """Keeps the user in its identity, in its state or nowhere, and admits visitors who are signed out."""

    authenticates = True

    def __init__(self, place="identity"):
        self.users = {"a": "ann", "a2": "ann", "b": "bob"}
        self.place = place

    def user_of(self, connection):
        return self.users.get(find_key(connection.url, connection.headers), "")

    async def connect(self, connection):
        user = self.user_of(connection)
        connection.identity = {"identity": user, "state of a team": user and "team"}.get(self.place, "")
        if self.place.startswith("state") and user:
            connection.state["user"] = user

    async def subscribe(self, channel):
        channel.connection.state["subscriptions"] = 1
        channel.stream_from(f"inbox/{self.user_of(channel.connection)}")

    async def perform(self, channel, data):
        channel.transmit(channel.connection.state)


@asynccontextmanager
async def rails(site):
    """Answer as anycable-rails does for an application that requires a user."""

    async def handle(request):
        call = await request.json()
        if request.path == "/connect":
            if user := site.users.get(find_key(call["env"]["url"], call["env"]["headers"])):
                reply = {"identifiers": json.dumps({"user": user}), "transmissions": ['{"type":"welcome"}']}
                return web.json_response({"status": 1, **reply})
            return web.json_response({"status": 2, "transmissions": [json.dumps(REFUSED)]})
        if call.get("command") != "subscribe":
            return web.json_response({"status": 1})
        confirmation = json.dumps({"identifier": call["identifier"], "type": "confirm_subscription"})
        stream = f"inbox/{json.loads(call['connection_identifiers'])['user']}"
        return web.json_response({"status": 1, "streams": [stream], "transmissions": [confirmation]})

    async with RawTestServer(handle, host="127.0.0.1") as server:
        yield str(server.make_url("/"))


async def visit(server, carrier, key, sid=""):
    if carrier == "cookie":
        return await server.connect(f"sid={sid}", {"Cookie": f"key={key}"} if key else {})
    return await server.connect(f"key={key}&sid={sid}")


async def leave_session(server, carrier):
    client = await visit(server, carrier, "a.1")
    assert await client.subscribe(INBOX)
    await client.close()
    return client.sid


@pytest.mark.parametrize("carrier", ["cookie", "parameter"])
@pytest.mark.parametrize("place", ["identity", "state", "state of a team", "nowhere"])
@pytest.mark.parametrize("key", ["a.1", "a.2", "a2", "b", ""])
@pytest.mark.parametrize("authenticates", [True, False])
@run_async
async def test_session_is_restored_only_for_its_own_visitor(carrier, place, key, authenticates):
    site = Site(place)
    site.authenticates = authenticates
    is_restored = key == "a.1" or (key.startswith("a") and place in ("identity", "state of a team"))
    async with serve(controller=site) as server:
        client = await visit(server, carrier, key, await leave_session(server, carrier))
        assert (client.first["type"], client.first.get("restored", False)) == ("welcome", is_restored)
        if is_restored:
            client.send("message", INBOX, data="{}")
            assert (await client.receive())["message"]["subscriptions"] == 1
        else:
            await server.broadcast("inbox/ann", "private")
            assert await client.drain() == []


@pytest.mark.parametrize("carrier", ["cookie", "parameter"])
@pytest.mark.parametrize(
    ("key", "user", "expected"),
    [
        ("a.1", "ann", "restored"),
        ("a.2", "ann", "restored"),
        ("b", "ann", "welcome"),
        ("", "ann", "disconnect"),
        ("a.1", "bob", "welcome"),  # the application keeps its key when the user changes
        ("a.1", None, "disconnect"),
    ],
)
@run_async
async def test_application_decides_again_at_a_restore(carrier, key, user, expected):
    site = Site()
    async with rails(site) as url, serve(rpc_url=url) as server:
        sid = await leave_session(server, carrier)
        site.users["a"] = user
        client = await visit(server, carrier, key, sid)
        assert ("restored" if client.first.get("restored") else client.first["type"]) == expected
        if expected != "disconnect":
            assert await client.drain() == []  # no second welcome


@pytest.mark.parametrize(
    ("user", "is_expired", "expected"),
    [
        ("ann", False, "restored"),
        ("ann", True, "restored"),
        ("bob", False, "welcome"),
        ("bob", True, "token_expired"),
        (None, False, "unauthorized"),
    ],
)
@run_async
async def test_restore_needs_a_token_of_the_same_user(user, is_expired, expected):
    def token(name, seconds):
        return name and jwt.encode({"ext": name, "exp": time.time() + seconds}, SECRET)

    async with serve(jwt_secret=SECRET, clock=Clock(time.time())) as server:
        first = await server.connect(f"jid={token('ann', 600)}", PROXIED)
        jid = token(user, -600 if is_expired else 900) or ""
        answer = (await server.connect(f"jid={jid}&sid={first.sid}", PROXIED)).first
        assert ("restored" if answer.get("restored") else answer.get("reason", "welcome")) == expected


@run_async
async def test_npm_client_changes_its_user_without_a_page_load():
    async with (
        rails(Site()) as url,
        serve(rpc_url=url) as server,
        node("cable_client.mjs", "extended", f"{server.url}?key=a", INBOX) as page,
    ):
        for count, key in enumerate(["a.2", "b"], 1):
            await page.wait("subscribed", count)
            page.send("reconnect", "key", key)
        await page.wait("subscribed", 3)
        for user in ("ann", "bob"):
            await server.broadcast(f"inbox/{user}", f"for {user}")
        assert await page.wait("message") == ["for bob"]
        assert page.events["connect"] == [False, True, False]
