"""A user who can no longer log in has no claim on a ClientID. Only an unguarded session passes on."""

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from broker import LoginHook
from broker.packet.packets import Publish
from tests.auth.support import PASSWORDS, REFUSED, login, make_broker, paho_client, write_users
from tests.dynamic_security.support import role, user, write_file
from tests.support.made import hook
from tests.support.peer import Peer, memory_broker, run_async, settle
from tests.support.waiting import until

STORE = 'store.path = "broker.db"\n'
OPEN_TO_KEYS = 'auth.anonymous = "everywhere"\n'


class Login(LoginHook):
    def authenticate(self, client, packet):
        return packet.password == f"{packet.user_name}-secret".encode()


@pytest.mark.parametrize(
    ("before", "owner", "after", "hooks", "is_released"),
    [
        ("", "unverified", PASSWORDS, [], True),
        ("", None, "", [Login()], True),
        (PASSWORDS, "ann", PASSWORDS, [], True),
        (PASSWORDS, "bob", PASSWORDS, [], False),
        (PASSWORDS, "ann", "", [Login()], False),
        ("", None, PASSWORDS + 'auth.anonymous = "loopback"', [], False),
    ],
)
@run_async
async def test_new_user_gets_an_abandoned_client_id(before, owner, after, hooks, is_released):
    async with make_broker(STORE + before) as broker:
        async with paho_client(
            broker, "boiler", owner, owner and f"{owner}-secret", filters=["a", "$queue/q"]
        ):
            pass
        await broker.publish("a", b"for the former user", qos=1)
    write_users("ann2", "bob")
    async with make_broker(STORE + after, hooks=hooks) as broker:
        if not is_released:
            assert await login(broker, "ann2", "ann2-secret", client_id="boiler") == REFUSED
            return
        await broker.queues.publish("program", "q", b"x")
        async with paho_client(broker, "boiler", "ann2", "ann2-secret", filters=["$queue/q"]) as boiler:
            assert not boiler.present
            await boiler.received()
            assert await boiler.received() == ["$queue/q"]
        assert await login(broker, "bob", "bob-secret", client_id="boiler") == REFUSED
        await broker.delete_session("boiler")
        async with paho_client(broker, "boiler", "bob", "bob-secret", filters=["$queue/q"]):
            assert not (await broker.queues.describe_client("boiler")).active


def refuses_b(client, request):
    return request.topic_filter != "b"


@pytest.mark.parametrize(
    ("settings", "hooks", "expected"),
    [
        (PASSWORDS, [], ["a", "b"]),
        (PASSWORDS + 'acl.file = "rules.acl"', [], ["a"]),
        (PASSWORDS, [hook(on_subscribe=refuses_b)], ["a"]),
        ('dynamic_security.file = "security.json"', [], ["a"]),
        (PASSWORDS, [hook(on_connect=lambda client, packet: client.host != "203.0.113.7")], ["a", "b"]),
        (PASSWORDS, [Login()], []),
        (OPEN_TO_KEYS, [hook(on_connect=lambda client, packet: bool(packet.password))], []),
        ("", [Login()], []),
    ],
)
@run_async
async def test_device_keeps_its_session_when_passwords_are_turned_on(settings, hooks, expected):
    Path("rules.acl").write_text("user ann\ntopic read a\ntopic read $queue/q\n")
    reader = role("reader", ("subscribePattern", "a"), ("subscribePattern", "$queue/q"))
    write_file("security.json", [user("ann", "reader"), user("bob")], [reader])
    password = "tulip" if "dynamic" in settings else "ann-secret"
    async with make_broker(STORE) as broker:
        async with paho_client(broker, "meter", filters=["a", "b", "$queue/q"]):
            pass
        for topic in "ab":
            await broker.publish(topic, qos=1)
    for _ in range(2):  # the new owner is stored
        async with make_broker(STORE + settings, hooks=hooks) as broker:
            async with paho_client(broker, "meter", "ann", password) as meter:
                assert await meter.received() == expected
                await broker.queues.publish("program", "q", b"x")
                await until(lambda: not expected or "$queue/q" in meter.topics)
                await meter.received()
            assert await login(broker, "bob", password.replace("ann", "bob"), client_id="meter") == REFUSED
            for topic in "ab":
                await broker.publish(topic, qos=1)


@pytest.mark.parametrize("change", ["restart", "reload", "reload while connected"])
@run_async
async def test_session_collects_messages_until_its_user_returns(change):
    settings = STORE + PASSWORDS + 'acl.file = "rules.acl"'
    Path("rules.acl").write_text("user ann\ntopic read a/+\n")
    async with AsyncExitStack() as stack:
        broker = await stack.enter_async_context(make_broker(STORE))
        async with paho_client(broker, "meter", filters=["a/#"]) as meter:
            if change == "reload while connected":
                Path("broker.toml").write_text(settings)
                await broker.reload()
                await broker.publish("a/0/secret", qos=1)
        assert meter.topics == []
        if change == "restart":
            await stack.aclose()
            broker = await stack.enter_async_context(make_broker(settings))
        elif change == "reload":
            await broker.publish("a/1/secret", qos=1)
            Path("broker.toml").write_text(settings)
            await broker.reload()
        for topic in ("a/2", "a/2/secret"):
            await broker.publish(topic, qos=1)
        async with paho_client(broker, "meter", "ann", "ann-secret") as meter:
            for topic in ("a/2/secret", "a/3"):
                await broker.publish(topic, qos=1)
            assert (meter.present, await meter.received()) == (True, ["a/2", "a/3"])


@run_async
async def test_anonymous_client_gets_nothing_denied_while_a_reload_ends_its_connection():
    Path("rules.acl").write_text("topic read public\n")
    settings = 'acl.file = "rules.acl"\n'
    async with make_broker(settings) as broker, paho_client(broker, "meter", filters=["#"]) as meter:
        Path("broker.toml").write_text(settings + PASSWORDS)
        reloading = asyncio.create_task(broker.reload())
        while not reloading.done():
            await broker.publish("secret", qos=0)
            await asyncio.sleep(0)
        await reloading
        await until(lambda: not meter.is_connected())
    assert meter.topics == []


@pytest.mark.parametrize(("label", "has_hook"), [("boiler", False), ("", False), ("", True)])
@run_async
async def test_session_under_a_name_that_is_no_longer_kept_is_resumed(label, has_hook):
    """A login function without `user_name` kept that name in 0.16.0."""
    for function in (lambda user_name, password: True, lambda password: True):
        broker = make_broker(STORE, hooks=[hook(on_connect=lambda client, packet: True)] if has_hook else [])
        broker.login(function)
        async with broker:
            async with paho_client(broker, "boiler", label, "key", filters=["a", "$queue/q"]) as boiler:
                if boiler.present:
                    await until(lambda: len(boiler.topics) == 2)
            await broker.publish("a", qos=1)
            await broker.queues.publish("program", "q", b"x")
    assert sorted(boiler.topics) == ["$queue/q", "a"]


@run_async
async def test_queue_client_of_the_program_stays_reserved():
    async with make_broker() as broker:
        async with broker.queues.subscribe("billing", "q"):
            pass
        async with paho_client(broker, "billing", "ann", "ann-secret", filters=["$queue/q"]):
            assert not (await broker.queues.describe_client("billing")).active


@pytest.mark.parametrize(("count", "clean_start", "lost"), [(25, False, 25), (0, False, 0), (25, True, 0)])
@run_async
async def test_backlog_of_the_former_owner_is_logged_and_counted(count, clean_start, lost, tmp_path, caplog):
    async with memory_broker(store=tmp_path / "broker.db") as broker:
        boiler = Peer(broker)
        await boiler.connect("boiler", properties={"session_expiry_interval": 3600, "receive_maximum": 5})
        await boiler.subscribe("a", qos=1)
        for _ in range(count):
            await broker.publish("a", b"x", qos=1)
        for _ in range(min(count, 5)):
            await boiler.expect(Publish)
        boiler.drop()
        await settle(broker, "boiler")
    async with memory_broker(store=tmp_path / "broker.db", hooks=[Login()]) as broker:
        credentials = {"user_name": "ann", "password": b"ann-secret"}
        connack = await Peer(broker).connect("boiler", clean_start=clean_start, **credentials)
        assert (connack.reason_code, connack.session_present) == (0, False)
        assert broker.stats.dropped["not_authorized"] == broker.stats.drops == lost
    warning = "session 'boiler': dropped 25 waiting messages of an anonymous user"
    assert (warning in caplog.text) == ("waiting messages" in caplog.text) == bool(lost)
