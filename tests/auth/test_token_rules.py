"""Key sets at a URL, topic permissions in tokens and callbacks, and tokens on every front end."""

import json
import threading
import time
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ec

from broker.auth import keys
from broker.outgoing.websocket import ClientSocket, UpgradeRefused
from tests.auth.support import REFUSED, connected, login, make_broker, make_open_broker, paho_client, problems
from tests.auth.tokens import SECRET, SETTINGS, token
from tests.cable.support import EXTENDED, Client, goodbye, pubsub
from tests.support.made import hook
from tests.support.peer import Clock, run_async

UNAVAILABLE = 0x88
TOPICS = ["a/cy", "a/dev", "b", "c"]
KEYS = {name: ec.generate_private_key(ec.SECP256R1()) for name in ("old", "new")}
UNSUPPORTED_KEY = {"kty": "OKP", "crv": "X25519", "x": "A" * 43}


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.server.request_count += 1
        self.server.may_answer.wait(30)
        self.send_response(500 if self.server.answer is None else 200)
        self.end_headers()
        self.wfile.write(json.dumps(self.server.answer).encode())

    do_POST = do_GET


@pytest.fixture
def service(monkeypatch):
    monkeypatch.setattr(keys, "FETCH_GAP_SECONDS", 0)
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.request_count = 0
        server.may_answer = threading.Event()
        server.may_answer.set()
        server.url = f"http://127.0.0.1:{server.server_port}/"
        server.jwks = f'auth.jwt = {{jwks_url = "{server.url}", audience = "mqtt"}}\n'
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.may_answer.set()
        server.shutdown()


def key_set(*names):
    public = [jwt.algorithms.ECAlgorithm.to_jwk(KEYS[name].public_key(), as_dict=True) for name in names]
    return {"keys": [UNSUPPORTED_KEY, *public]}


def signed(name):
    return token(KEYS[name], "ES256")


def rule(permission, action, topic, **conditions):
    return {"permission": permission, "action": action, "topic": topic, **conditions}


@run_async
async def test_keys_at_a_url_rotate_and_outlast_an_outage(service):
    clock = Clock()
    service.answer = None
    async with make_open_broker(service.jwks, clock=clock) as broker:
        assert await login(broker, None, signed("old")) == UNAVAILABLE
        service.answer = key_set("old")
        assert await login(broker, None, signed("old")) == "cy"
        requests = service.request_count
        assert await login(broker, None, signed("old")) == "cy"
        assert service.request_count == requests
        assert await login(broker, None, signed("new")) == REFUSED
        service.answer = key_set("old", "new")
        assert await login(broker, None, signed("new")) == "cy"
        service.answer = key_set("new")
        clock.now += keys.FRESH_SECONDS + 1
        assert await login(broker, None, signed("old")) == REFUSED
        service.answer = None
        clock.now += keys.FRESH_SECONDS + 1
        assert await login(broker, None, signed("new")) == "cy"
        assert await login(broker, None, signed("old")) == UNAVAILABLE
        clock.now += keys.MAX_AGE_SECONDS
        assert await login(broker, None, signed("new")) == UNAVAILABLE
        assert problems(broker) == ["the key set (auth.jwt.jwks_url) is failing: got status 500"]


@run_async
async def test_silent_key_server_admits_nobody(service, monkeypatch):
    monkeypatch.setattr(keys, "FETCH_TIMEOUT_SECONDS", 0.05)
    service.answer = key_set("old")
    service.may_answer.clear()
    async with (
        make_open_broker(service.jwks + 'auth.anonymous = "loopback"') as broker,
        connected(broker) as other,
    ):
        assert await login(broker, None, signed("old")) == UNAVAILABLE
        assert await other.ping() == "alive"


@run_async
async def test_unused_claims_and_keys_are_ignored():
    Path("keys").write_text(json.dumps(key_set("old")))
    async with make_open_broker(
        'auth.jwt = {key_file = "keys", audience = "mqtt", user_claim = "name"}'
    ) as broker:
        odd = token(KEYS["old"], "ES256", name="di", sub=42, jti=7, iat=time.time() + 60)
        assert await login(broker, None, odd) == "di"


@pytest.mark.parametrize("source", ["token", "callback"])
@pytest.mark.parametrize(
    ("acl", "file", "writes", "reads"),
    [
        (None, "pattern readwrite c", ["c"], ["c"]),
        ({"all": ["#"]}, "pattern deny a/#", ["b", "c"], ["b", "c"]),
        ([rule("deny", "all", "#"), rule("allow", "all", "$SYS/#")], None, [], []),
        ([rule("allow", "publish", "a/${username}"), rule("allow", "all", "b")], None, ["a/cy", "b"], ["b"]),
        ([rule("deny", "all", "a/${clientid}"), rule("allow", "subscribe", "eq a/#")], None, [], ["a/cy"]),
        ([rule("allow", "all", "b", qos=[0, 1, 2])], "pattern readwrite c", ["b", "c"], ["b", "c"]),
        ([rule("deny", "publish", "c")], "pattern readwrite c", [], ["c"]),
        ({"pub": ["a/%c"], "all": ["b"]}, "pattern readwrite c", ["a/dev", "b"], ["b"]),
    ],
)
@run_async
async def test_login_carries_topic_permissions(service, source, acl, file, writes, reads):
    service.answer = {"result": "allow", "acl": acl}
    settings = SETTINGS if source == "token" else f'auth.http.url = "{service.url}"\n'
    if file:
        Path("acl").write_text(file)
        settings += 'acl.file = "acl"'
    password = token(acl=acl) if source == "token" else "x"
    async with make_broker(settings) as broker:
        async with paho_client(broker, "dev", "cy", password) as client:
            assert [topic for topic in TOPICS if await client.may_publish(topic)] == writes
        async with paho_client(broker, "dev", "cy", password, filters=["#"]):
            pass
        for topic in TOPICS:
            await broker.publish(topic, b"x", qos=1)
        async with paho_client(broker, "dev", "cy", password) as client:
            assert await client.received() == reads


@run_async
async def test_narrower_token_gets_no_waiting_message_of_a_wider_one():
    async with make_open_broker(SETTINGS) as broker:
        async with paho_client(broker, "dev", "cy", token(), filters=["#"]):
            pass
        for topic in TOPICS:
            await broker.publish(topic, b"x", qos=1)
        async with paho_client(broker, "dev", "cy", token(acl={"sub": ["b"]})) as client:
            assert await client.received() == ["b"]


@pytest.mark.parametrize(
    ("members", "cause"),
    [
        ({"expire_at": 1}, "expired"),
        ({"expire_at": "soon"}, "expire_at"),
        ({"expire_at": 2e12}, "expire_at"),
        ({"acl": "all"}, "expected a list"),
        ({"acl": {"read": ["a"]}}, "'read'"),
        ({"acl": [rule("allow", "publish", "a", qos=[1])]}, "'qos'"),
        ({"acl": [rule("deny", "publish", "a", retain=True)]}, "'retain'"),
        ({"acl": [rule("deny", "subscribe", "eq #")]}, "without eq"),
        ({"acl": [rule("deny", "all", "${peerhost}")]}, "placeholder"),
        ({"acl": [rule("deny", ["all"], "a")]}, "action"),
        ({"acl": [rule("allow", "all", "a#")]}, "invalid topic"),
    ],
)
@run_async
async def test_restriction_that_cannot_be_applied_refuses(service, members, cause, caplog):
    caplog.set_level("INFO")
    service.answer = {"result": "allow", **members}
    async with make_broker(SETTINGS + f'auth.http.url = "{service.url}"') as broker:
        for password in (token(**members), "x"):
            caplog.clear()
            assert await login(broker, "cy", password) == REFUSED
            assert cause in caplog.text


@run_async
async def test_expiry_from_the_callback_ends_the_connection(service):
    wall = Clock(time.time())
    service.answer = {"result": "allow", "expire_at": int(wall.now) + 100}
    async with (
        make_open_broker(f'auth.http.url = "{service.url}"', wall=wall) as broker,
        connected(broker, "cy", "x") as client,
    ):
        wall.now += 101
        await broker.sweep()
        assert await client.ping() == 0xA0


class Closing(Client):
    def close(self):
        self.socket.abort()


async def cable(broker, query="", **headers):
    url = f"{broker.addresses[0]}/cable?{query}"
    client = Closing(await ClientSocket.connect(url, {"Sec-WebSocket-Protocol": EXTENDED, **headers}))
    client.first = await client.receive()
    return closing(client)


@run_async
async def test_issuer_token_serves_cable_and_channels():
    wall = Clock(time.time())
    settings = SETTINGS + 'channels.enabled = true\ncable = {enabled = true, public_streams = "everywhere"}'
    async with make_open_broker(settings, "ws://127.0.0.1:0", wall=wall) as broker:
        bearer = {"Authorization": f"Bearer {token()}"}
        (await ClientSocket.connect(f"{broker.addresses[0]}/channels", bearer)).abort()
        with pytest.raises(UpgradeRefused):
            await ClientSocket.connect(f"{broker.addresses[0]}/channels?jid={token('x' * 32)}")
        for name in ("jid", "password"):
            with await cable(broker, f"{name}={token(exp=wall.now - 1)}") as client:
                assert client.first == goodbye("token_expired", False)
        with await cable(broker, f"jid={token(acl={'sub': ['s']})}") as client:
            assert [await client.subscribe(pubsub(name)) for name in "st"] == [True, False]
            wall.now += 1000
            await broker.sweep()
            assert (await client.receive())["reason"] == "token_expired"


@pytest.mark.parametrize("setting", ["secret", "jwt_secret"])
@run_async
async def test_anycable_token_keeps_its_rules_in_a_restored_session(setting):
    settings = f'cable = {{enabled = true, {setting} = "{SECRET}", public_streams = "everywhere"}}'
    proxied = {"X-Forwarded-For": "192.0.2.1"}
    claims = {"ext": "ada", "aud": "app", "sub": 42, "jti": 7, "acl": {"sub": ["s"]}}
    async with make_broker(settings, "ws://127.0.0.1:0") as broker:
        with await cable(broker, f"jid={jwt.encode(claims, 'x' * 32)}", **proxied) as client:
            assert client.first == goodbye("unauthorized", False)
        with await cable(broker) as local:
            assert (local.first["type"] == "welcome") is (setting == "secret")
        query = f"jid={jwt.encode(claims, SECRET)}"
        with await cable(broker, query, **proxied) as client:
            assert [await client.subscribe(pubsub(name)) for name in "st"] == [True, False]
            with await cable(broker, f"{query}&sid={client.sid}", **proxied) as restored:
                assert restored.first["restored"]
                assert not await restored.subscribe(pubsub("t"))


@run_async
async def test_a_token_without_rights_is_refused_until_the_acl_file_grants_it_a_topic(caplog):
    Path("rules.acl").write_text("user ann\ntopic ann/#\n\nuser cy\ntopic deny locks/#\n")
    async with make_broker(SETTINGS + 'acl.file = "rules.acl"') as broker:
        assert await login(broker, "cy", token()) == REFUSED
        assert await login(broker, "ann", token(sub="ann")) == "ann"
    assert "the login of 'cy' grants no topics" in caplog.text


@run_async
async def test_a_name_that_only_on_connect_could_verify_is_refused(caplog):
    settings = f'listen = 0\n[[listeners]]\naddress = "127.0.0.1:0"\n{SETTINGS}'
    async with make_broker(settings, hooks=[hook(on_connect=lambda client, packet: True)]) as broker:
        assert await login(broker, "svc", "secret") == REFUSED
        assert await login(broker) is None
    assert "check credentials in a LoginHook" in caplog.text
