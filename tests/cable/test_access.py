"""Trust, signed streams, tokens, hooks and settings."""

import base64
import hmac
import sys

import jwt
import pytest

from broker import Broker, CableConfig, Config, ConfigError, HookBase, NotAuthorized, Protocol, WebSocket
from broker.cable import Controller, sign_stream_name
from broker.config import Acl
from broker.outgoing.websocket import UpgradeRefused
from tests.cable.support import EXTENDED, PROXIED, SECRET, goodbye, pubsub, serve, summary
from tests.support.peer import Peer, run_async
from tests.support.waiting import until

UNAUTHORIZED = goodbye("unauthorized", False)
ADA = "username=ada&password=right"
BASIC = {"Authorization": "Basic " + base64.b64encode(b"ada:right").decode()}


class Rules(HookBase):
    def __init__(self):
        self.events = []
        self.closed_topics = {"private"}
        self.readable = True

    async def on_connect(self, client, packet):
        self.events.append("authenticate")
        if packet.password != b"right":
            raise NotAuthorized("wrong password")

    async def on_connected(self, client):
        self.events.append((client.protocol, client.client_id, client.user_name))

    async def on_disconnect(self, client, reason, text):
        self.events.append("disconnect")

    async def on_subscribe(self, client, request):
        if request.topic_filter in self.closed_topics:
            raise NotAuthorized("closed")
        return request

    def may_publish(self, client, topic_name):
        return topic_name == "s"

    def can_read(self, client_id, topic_name):
        return self.readable

    def on_publish_deliver(self, client_id, message):
        return message.with_(payload=message.payload.upper())


def token(key=SECRET, algorithm="HS256", **claims):
    return jwt.encode({"ext": "ada", **claims}, key, algorithm)


@run_async
async def test_foreign_origins_and_proxies_get_no_loopback_trust():
    foreign = {"Origin": "https://example.org"}
    async with serve() as server:
        for headers in (PROXIED, foreign, {"Origin": "null"}):
            client = await server.connect(headers=headers)
            assert (client.first, await client.close_code()) == (UNAUTHORIZED, 1000)
    async with serve(sections={"websocket": WebSocket(origins=["https://example.com"])}) as server:
        with pytest.raises(UpgradeRefused, match="403"):
            await server.connect(headers=foreign)


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({}, [True, False]),
        ({"secret": "x"}, [False, False]),
        ({"public_streams": "never"}, [False, False]),
        ({"secret": "x", "public_streams": "everywhere"}, [True, True]),
    ],
)
@run_async
async def test_public_streams(settings, expected):
    async with serve(sections={"protocol": Protocol(anonymous="everywhere")}, **settings) as server:
        assert [await (await server.connect(headers=each)).subscribe() for each in ({}, PROXIED)] == expected


@pytest.mark.parametrize("whisper", [False, True])
@run_async
async def test_signed_streams(whisper):
    def signed(text, key=b"key"):
        encoded = base64.b64encode(text)
        return f"{encoded.decode()}--{hmac.digest(key, encoded, 'sha256').hex()}"

    good = signed(b'"room"')
    assert sign_stream_name("room", "key") == good
    async with serve(secret="key", public_streams="everywhere", streams_whisper=whisper) as server:
        client = await server.connect()
        for bad in (signed(b'"room"', b"other"), signed(b"7"), signed(b"room"), good + "--", "ü--ü", "", 7):
            assert not await client.subscribe(pubsub(signed_stream_name=bad))
        assert await client.subscribe(pubsub(signed_stream_name=good))
        other = await server.subscriber(pubsub("room"))
        client.send("whisper", pubsub(signed_stream_name=good), data="psst")
        await client.drain()
        assert summary(await other.drain()) == (["psst"] if whisper else [])


@run_async
async def test_tokens():
    rules = Rules()
    async with serve(rules, jwt_secret=SECRET) as server:
        for bad in (
            "",
            "x.y.z",
            token("x" * 64),
            token(None, "none"),
            token(ext={}),
            token(exp="soon"),
            token(nbf=2**40),
        ):
            assert (await server.connect(f"jid={bad}&{ADA}")).first == UNAUTHORIZED
        assert (await server.connect(f"jid={token(exp=1)}")).first == goodbye("token_expired", False)
        first = await server.connect(f"jid={token(exp=2**39)}&username=admin")
        await server.connect(headers={"x-jid": token(algorithm="HS384", sub="lovelace"), **PROXIED})
        await server.connect(protocol=f"{EXTENDED}, anycable-token.{token(algorithm='HS512')}")
        assert [user_name for _, _, user_name in rules.events] == ["ada", "lovelace", "ada"]
        for offered, restored in ((token(), True), (token(exp=1), True), (token(ext="grace"), None)):
            welcome = (await server.connect(f"sid={first.sid}&jid={offered}")).first
            assert (welcome["type"], welcome.get("restored")) == ("welcome", restored)


@run_async
async def test_hooks_apply_to_every_path():
    rules = Rules()
    async with serve(rules) as server:
        assert (await server.connect("username=ada&password=wrong")).first == UNAUTHORIZED
        client = await server.subscriber(query=ADA)
        other = await server.subscriber(pubsub("read-only"), headers=BASIC)
        assert not await client.subscribe(pubsub("private"))
        assert await client.subscribe(pubsub("read-only"))
        client.send("whisper", pubsub("read-only"), data="x")
        assert await client.drain() == await other.drain() == []

        good = {"stream": "s", "data": "x"}
        assert await server.post(good) == 401
        assert await server.post([good, {**good, "stream": "read-only"}], BASIC) == 403
        assert await server.post(good, BASIC) == 201
        assert (await server.request("GET", "/api/presence/private/users", headers=BASIC)).status == 403
        client.send("history", history={"since": 1})
        assert summary(await client.drain()) == ["X", "X", "confirm_history"]

        rules.readable = False
        await server.broadcast("s", "x")
        await server.broadcast("s", "x", transient=True)
        client.send("join", presence={"id": "ada"})
        client.send("history", history={"since": 1})
        assert summary(await client.drain()) == ["confirm_history"]
        client.send("presence")
        assert (await client.receive())["message"] == {"type": "error", "total": 0}


@run_async
async def test_acl_file_applies_to_clients_and_broadcasts(tmp_path):
    path = tmp_path / "acl"
    path.write_text("user ada\ntopic read s\n\nuser $broadcast\ntopic write s\n")
    key = {"Authorization": "Bearer key"}
    async with serve(sections={"acl": Acl(file=path)}, broadcast_key="key") as server:
        client, other = await server.subscriber(query=ADA), await server.subscriber(query=ADA)
        assert not await client.subscribe(pubsub("t"))
        assert not await (await server.connect()).subscribe()
        other.send("whisper", data="refused")
        await other.drain()
        assert [await server.post({"stream": name, "data": name}, key) for name in "st"] == [201, 403]
        assert summary(await client.drain()) == ["s"]


@run_async
async def test_withdrawn_read_permission_ends_the_subscription():
    readers = {"ada", "grace"}

    class Readers(HookBase):
        def user_may_receive(self, user_name, client_id, topic_name):
            return user_name in readers

    async with serve(Readers()) as server:
        ada, grace = await server.subscriber(query=ADA), await server.subscriber(query="username=grace")
        readers.remove("ada")
        server.broker.ask_again()
        await server.broadcast("s", 1)
        assert await grace.take(1) == [1]
        assert await ada.receive() == goodbye("remote", True)
        again = await server.connect(f"sid={ada.sid}&{ADA}")
        assert again.first["restored_ids"] == []
        assert not await again.subscribe()


@run_async
async def test_restore_authenticates_and_applies_new_subscription_rules():
    rules = Rules()
    async with serve(rules) as server:
        old = await server.subscriber(query=ADA)
        assert await old.subscribe(pubsub("t"))
        await old.close()
        await until(lambda: "disconnect" in rules.events)
        rules.closed_topics.add("s")
        new = await server.connect(f"sid={old.sid}&{ADA}")
        assert new.first["restored_ids"] == [pubsub("t")]
        assert rules.events == [
            "authenticate",
            ("cable", old.client_id, "ada"),
            "disconnect",
            "authenticate",
            ("cable", new.client_id, "ada"),
        ]


@run_async
async def test_restore_gives_hooks_their_attributes():
    class Roles(Rules):
        async def on_connect(self, client, packet):
            await super().on_connect(client, packet)
            client.attributes["topics"] = {"s"}

        async def on_subscribe(self, client, request):
            assert request.topic_filter in client.attributes["topics"]
            return request

    async with serve(Roles()) as server:
        old = await server.subscriber(query=ADA)
        assert (await server.connect(f"sid={old.sid}")).first == UNAUTHORIZED
        assert (await server.connect(f"sid={old.sid}&{ADA}")).first["restored_ids"] == [pubsub()]


@pytest.mark.parametrize("way", ["http", "identity", "user", "client_id"])
@run_async
async def test_remote_disconnect_deletes_earlier_sessions_too(way):
    async with serve(Rules()) as server:
        other = await server.connect("username=grace&password=right")
        old = await server.connect(ADA)
        await old.close()
        client = await server.connect(f"sid={old.sid}&{ADA}")
        command = {"command": "disconnect", "payload": {"identifier": "ada", "reconnect": True}}
        await {
            "http": lambda: server.post(command, BASIC),
            "identity": lambda: server.broker.cable.disconnect("ada"),
            "user": lambda: server.broker.cable.disconnect_user("ada"),
            "client_id": lambda: server.broker.disconnect(client.client_id),
        }[way]()
        assert await client.receive() == goodbye("remote", way in ("http", "client_id"))
        assert await client.close_code() == 1000
        for sid in (old.sid, client.sid):
            assert "restored" not in (await server.connect(f"sid={sid}&{ADA}")).first
        assert await other.drain() == []


@pytest.mark.parametrize(
    ("setting", "value", "module", "extra"),
    [
        ("jwt_secret", "hunter2", "jwt", "auth"),
        ("rpc_url", "http://127.0.0.1:1/hunter2", "aiohttp", "rpc"),
        ("redis_url", "redis://:hunter2@127.0.0.1:1", "redis.asyncio", "redis"),
    ],
)
def test_missing_extra_is_named_and_secrets_are_hidden(setting, value, module, extra, monkeypatch):
    monkeypatch.setitem(sys.modules, module, None)
    for name in ("broker.cable.rpc", "broker.cable.redis_consumer", "broker.cable.redis_reader"):
        monkeypatch.delitem(sys.modules, name, raising=False)
    config = Config(listen=("ws://127.0.0.1:0",), cable=CableConfig(enabled=True, **{setting: value}))
    assert "hunter2" not in repr(config)
    with pytest.raises(ConfigError, match=rf"cable.{setting} .*\[{extra}\]"):
        Broker(config)


@run_async
async def test_hooks_and_logs_see_nothing_that_restores_a_session(caplog):
    class Names(Controller):
        async def connect(self, connection):
            self.client_id = connection.client_id

    caplog.set_level("DEBUG")
    rules, names = Rules(), Names()
    async with serve(rules, controller=names) as server:
        client = await server.subscriber(pubsub("read-only"), query=ADA)
        client.send("whisper", pubsub("read-only"), data="refused and logged")
        await client.drain()
        client_id = names.client_id
        assert "restored" not in (await server.connect(f"sid={client_id}&{ADA}")).first
        assert (await server.connect(f"sid={client.sid}&{ADA}")).first["restored"]
    for shown in (caplog.text, repr(rules.events)):
        assert client_id in shown
        assert client.sid not in shown


@run_async
async def test_mqtt_client_cannot_pose_as_the_broadcaster():
    async with serve() as server:
        assert (await Peer(server.broker).connect("$broadcast")).reason_code == 0x85


@pytest.mark.parametrize(
    ("key", "algorithm", "cause"),
    [
        (None, "none", "no key of cable.jwt_secret is for the token's algorithm 'none'"),
        ("x" * 64, "HS256", "the token is not signed by any key of cable.jwt_secret"),
    ],
)
@run_async
async def test_refusal_of_a_token_names_its_cause(caplog, key, algorithm, cause):
    caplog.set_level("INFO")
    async with serve(jwt_secret=SECRET) as server:
        client = await server.connect(f"jid={jwt.encode({'ext': 'ada'}, key, algorithm)}")
    assert client.first == UNAUTHORIZED
    assert cause in caplog.text
