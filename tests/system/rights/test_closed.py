"""Logins, sources of rights, front ends and callers, crossed against a model of the five rules."""

import json
import sqlite3
from contextlib import AsyncExitStack, closing
from itertools import product
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlencode, urlsplit

import aiohttp
import pytest
import websockets
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from broker import Broker, LoginHook, Permissions, Version
from broker.auth.hashes import hash_pbkdf2
from broker.config import load
from broker.outgoing.websocket import ClientSocket
from tests.auth.support import write_users
from tests.auth.tokens import SECRET, token
from tests.cable.support import EXTENDED, Client, pubsub
from tests.cluster.harness import Cluster
from tests.embedding.asgi_host import mounted, serving
from tests.support.effort import case
from tests.support.made import hook
from tests.support.peer import Peer, SocketPeer, run_async

AREAS = {"own", "locked", "other"}
OF_LOGIN = {"own", "locked"}  # what ann's login carries, if it can. Bob's carries nothing.
OF_RULES = {"own"}  # what the ACL file or the hooks grant to both. The file denies "locked" to everybody.
PASSWORDS = {"ann": "ann-secret", "bob": "bob-secret"}
REFUSED = "refused"


def filters(areas):
    return [each for area in sorted(areas) for each in (f"{area}/#", f"$channels/register/{area}")]


class Caller(NamedTuple):
    is_local: bool
    user_name: str | None = None
    has_password: bool = False


CALLERS = [
    Caller(is_local, *rest) for is_local in (False, True) for rest in ((), ("ann", True), ("bob", True))
]
CALLERS.append(Caller(False, "nobody"))  # the Python logins below would take its missing password for right


def model(login, rights, front_end, caller):
    """Return the areas that the caller may use, or REFUSED."""
    is_local = caller.is_local and front_end != "asgi"
    if front_end == "admin":  # rule 4
        return AREAS if is_local and login == "none" else REFUSED
    if front_end == "broadcast" and not is_local:
        return REFUSED
    if not (is_local if login in ("none", "watcher") else caller.has_password):  # rule 1
        return REFUSED
    if caller.user_name == "ann" and login in ("token", "callback", "sql", "function", "hook"):
        areas = OF_LOGIN
    elif login == "sql":  # it has no rows, so rule 2 applies
        return REFUSED
    elif rights != "none":
        areas = OF_RULES if caller.user_name else set()
    elif login in ("token", "callback"):  # rule 2
        return REFUSED
    else:
        areas = AREAS
    return areas if rights == "none" else areas - {"locked"}  # rule 3


# ---- the broker


def claims(user_name):
    return {"acl": {"all": filters(OF_LOGIN)}} if user_name == "ann" else {}


def decide(user_name, password):
    if PASSWORDS.get(user_name, "") != password or not user_name:
        return False
    return Permissions(publish=filters(OF_LOGIN), subscribe=filters(OF_LOGIN)) if user_name == "ann" else True


class Users(LoginHook):
    def authenticate(self, client, packet):
        if client.asgi_scope is not None and not packet.password:  # it might have a cookie instead
            return False
        return decide(client.user_name, (packet.password or b"").decode())


async def set_up_login(login, cleanup):
    """Return the settings and the hooks."""
    if login == "file":
        write_users(*PASSWORDS)
        return {"auth.password_file": "passwords"}, []
    if login == "token":
        return {"auth.jwt.secret": SECRET, "auth.jwt.audience": "mqtt", "auth.jwt.issuer": "us"}, []
    if login == "callback":

        async def answer(request):
            body = json.loads(await request.read())
            result = "allow" if decide(body["username"], body["password"]) else "deny"
            return web.json_response({"result": result, **claims(body["username"])})

        server = await cleanup.enter_async_context(RawTestServer(answer, host="127.0.0.1"))
        return {"auth.http.url": str(server.make_url("/"))}, []
    if login == "sql":
        with closing(sqlite3.connect("users.db")) as database, database:
            database.executescript("CREATE TABLE users (name, hash); CREATE TABLE grants (topic)")
            users = [(name, hash_pbkdf2(password.encode(), 1)) for name, password in PASSWORDS.items()]
            database.executemany("INSERT INTO users VALUES (?, ?)", users)
            database.executemany("INSERT INTO grants VALUES (?)", zip(filters(OF_LOGIN)))
        return {
            "auth.sql.url": "sqlite:///users.db",
            "auth.sql.user_query": "SELECT hash FROM users WHERE name = $1",
            "auth.sql.acl_query": "SELECT topic FROM grants WHERE $1 = 'ann'",
        }, []
    hooks = {"watcher": [hook(on_connect=lambda client, packet: True)], "hook": [Users()]}
    return {}, hooks.get(login, [])


def set_up_rights(rights):
    if rights == "file":
        lines = [f"pattern deny {each}" for each in filters({"locked"})]
        for name in PASSWORDS:
            lines += [f"user {name}", *(f"topic {each}" for each in filters(OF_RULES))]
        Path("rules.acl").write_text("\n".join(lines))
        return {"acl.file": "rules.acl"}, []

    def allows(user_name, topic_name):
        return bool(user_name) and not OF_RULES.isdisjoint(topic_name.split("/"))

    rules = hook(
        may_publish=lambda client, topic_name: allows(client.user_name, topic_name),
        user_may_receive=lambda user_name, client_id, topic_name: allows(user_name, topic_name),
    )
    return {}, [rules] if rights == "hooks" else []


# ---- the front ends. Each returns the areas that a caller could use, or REFUSED.


class WebPeer(Peer):
    def __init__(self, socket):
        self._socket = socket
        self._pending = b""
        self._begin(Version.MQTT_5)

    def send_raw(self, data):
        self._pending += data

    async def _read(self):
        await self._socket.send(self._pending)
        self._pending = b""
        return await self._socket.recv()


class Visit:
    def __init__(self, broker, asgi_url, http, login, caller):
        self._broker = broker
        self._asgi_url = asgi_url
        self._http = http
        self._caller = caller
        self._headers = {} if caller.is_local else {"X-Forwarded-For": "203.0.113.7"}
        self._credentials = {"username": caller.user_name} if caller.user_name else {}
        if caller.has_password:
            issued = token(sub=caller.user_name, **claims(caller.user_name))
            self._credentials["password"] = issued if login == "token" else PASSWORDS[caller.user_name]

    def _url(self, path, **query):
        return f"{self._broker.addresses[1]}{path}?{urlencode(self._credentials | query)}"

    async def _publish(self, peer):
        password = self._credentials.get("password", "").encode() or None
        reason = (await peer.connect(user_name=self._caller.user_name, password=password)).reason_code
        assert reason in (0, 0x87)
        return (
            REFUSED if reason else {each for each in AREAS if await peer.publish(f"{each}/t", qos=1) < 0x80}
        )

    async def mqtt(self):
        peer = await SocketPeer.open(urlsplit(self._broker.addresses[0 if self._caller.is_local else 2]).port)
        if not self._caller.is_local:
            peer.send_raw(b"PROXY TCP4 203.0.113.7 127.0.0.1 50000 1883\r\n")
        try:
            return await self._publish(peer)
        finally:
            peer.drop()

    async def websocket(self, url=None):
        options = {"subprotocols": ["mqtt"], "additional_headers": self._headers, "open_timeout": 60}
        async with websockets.connect(url or self._broker.addresses[1], **options) as socket:
            return await self._publish(WebPeer(socket))

    async def asgi(self):
        return await self.websocket(self._asgi_url)

    async def cable(self):
        headers = self._headers | {"Sec-WebSocket-Protocol": EXTENDED}
        client = Client(await ClientSocket.connect(self._url("/cable"), headers))
        try:
            if (await client.receive())["type"] != "welcome":
                return REFUSED
            return {each for each in AREAS if await client.subscribe(pubsub(f"{each}/t"))}
        finally:
            client.socket.abort()

    async def channels(self):
        areas = set()
        for area in AREAS:
            try:
                socket = await ClientSocket.connect(self._url("/channels", failures="error"), self._headers)
            except ConnectionError as error:
                assert "401" in str(error) or "403" in str(error)
                return REFUSED
            socket.send(json.dumps({"type": "register", "role": area}))
            areas |= {area} if "connectionId" in json.loads(await socket.receive()) else set()
            socket.abort()
        return areas

    async def _post(self, url, name, refusal, **body):
        statuses = {}
        for area in AREAS:
            request = self._http.post(url, json={name: f"{area}/t", **body}, headers=self._headers)
            async with request as response:
                statuses[area] = response.status
        return REFUSED if refusal in statuses.values() else {each for each in AREAS if statuses[each] < 300}

    async def broadcast(self):
        return await self._post(self._url("/_broadcast").replace("ws:", "http:"), "stream", 401, data="1")

    async def admin(self):
        return await self._post(f"{self._broker.http_address}/api/v1/publish", "topic", 403, payload="1")


FRONT_ENDS = ("mqtt", "websocket", "asgi", "cable", "channels", "broadcast", "admin")
SETTINGS = {
    "auth.failure_delay": 0,
    "cable.enabled": "true",
    "cable.public_streams": "everywhere",
    "channels.enabled": "true",
    "http.listen": "127.0.0.1:0",
    "listeners": '[{address = "127.0.0.1:0", proxy = {protocol = true, networks = ["127.0.0.1"]}}]',
}
LOGINS = ("none", "watcher", "file", "token", "callback", "sql", "function", "hook")
TABLE = list(product(LOGINS, ("none", "file", "hooks")))


@run_async
async def check_table(login, rights, make_config, node_count):
    async with AsyncExitStack() as cleanup:
        login_settings, login_hooks = await set_up_login(login, cleanup)
        rule_settings, rule_hooks = set_up_rights(rights)
        listen = ["tcp://127.0.0.1:0", "ws://127.0.0.1:0"]
        for _ in range(node_count):
            config = make_config(SETTINGS | login_settings | rule_settings, listen=listen)
            broker = Broker(config, hooks=[*login_hooks, *rule_hooks])
            if login == "function":
                broker.login(decide)
            await cleanup.enter_async_context(broker)
        asgi_url = await cleanup.enter_async_context(serving(mounted(broker)))
        http = await cleanup.enter_async_context(aiohttp.ClientSession())
        found = {}
        for front_end, caller in product(FRONT_ENDS, CALLERS):
            found[front_end, caller] = await getattr(
                Visit(broker, asgi_url, http, login, caller), front_end
            )()
        assert found == {key: model(login, rights, *key) for key in found}


@pytest.mark.parametrize(("login", "rights"), TABLE)
def test_one_broker(login, rights, tmp_path, monkeypatch):
    def make_config(settings, listen):
        return load(environ={}, sets=[f"{name}={value}" for name, value in settings.items()], listen=listen)

    monkeypatch.chdir(tmp_path)
    check_table(login, rights, make_config, node_count=1)


@pytest.mark.parametrize(("login", "rights"), [case(*row, quick=row[0] == "token") for row in TABLE])
def test_cluster(login, rights, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with Cluster(tmp_path) as cluster:
        check_table(login, rights, cluster.config, node_count=2)
