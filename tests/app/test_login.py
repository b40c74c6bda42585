"""Login functions, and the permissions that they return."""

import asyncio
import threading
import time

import aiomqtt
import pytest

from broker import Auth, Broker, BrokerError, Config, HookBase, LoginHook, Permissions, Unavailable
from broker.auth.hashes import hash_pbkdf2
from tests.app.support import ANY_PORT, device, receive
from tests.support.peer import Peer, run_async
from tests.support.waiting import until

V311 = aiomqtt.ProtocolVersion.V311


def permissions_of(user_name):
    return Permissions(publish=[f"{user_name}/#"], subscribe=f"cmd/{user_name}")


class PermissionsHook(LoginHook):
    def authenticate(self, client, packet):
        return permissions_of(packet.user_name)


def make_broker(form="function", **options):
    broker = Broker(listen=ANY_PORT, hooks=[PermissionsHook()] if form == "hook" else [], **options)
    if form == "function":
        broker.login(permissions_of)
    return broker


@pytest.mark.parametrize("result", [None, False, 1, "yes", object(), [Permissions()], ZeroDivisionError])
@run_async
async def test_only_an_explicit_result_admits(result):
    broker = Broker(listen=ANY_PORT)
    broker.login(lambda: 1 / 0 if result is ZeroDivisionError else result)
    async with broker:
        with pytest.raises(aiomqtt.MqttCodeError):
            await device(broker, username="ann", password="x").__aenter__()


@pytest.mark.parametrize("protocol", [V311, aiomqtt.ProtocolVersion.V5])
@pytest.mark.parametrize("error", [ConnectionRefusedError, Unavailable])
@run_async
async def test_error_of_a_dependency_refuses_as_unavailable(error, protocol, caplog):
    broker = Broker(listen=ANY_PORT)

    @broker.login
    def login():
        raise error("the database is down")

    async with broker:
        with pytest.raises(aiomqtt.MqttCodeError, match="Server unavailable"):
            await device(broker, protocol).__aenter__()
    assert "the database is down" in caplog.text


@run_async
async def test_arguments_are_passed_by_name():
    broker = Broker(listen=ANY_PORT)
    calls = []

    @broker.login
    async def login(client_id, password, username, client):
        calls.append((username, password, client_id, client.local))
        return True

    async with broker:
        for options in ({"identifier": "a", "username": "ann", "password": "pä"}, {"identifier": "b"}):
            async with device(broker, **options):
                pass
        for options in ({"username": "#"}, {"identifier": "x/+"}, {"username": "a", "password": b"\xff"}):
            with pytest.raises(aiomqtt.MqttCodeError):
                await device(broker, **options).__aenter__()
    assert calls == [("ann", "pä", "a", True), ("", "", "b", True)]


@pytest.mark.parametrize("form", ["function", "hook"])
@run_async
async def test_permissions_stay_with_an_offline_session_across_restarts(form, tmp_path):
    def pump(broker):
        return device(broker, V311, identifier="p", username="pump", clean_session=False)

    async with make_broker(form, store=tmp_path / "db") as broker, pump(broker) as client:
        await client.subscribe("#", 1)
        seen = broker.subscribe("#")
        await client.publish("pump/level", qos=1)
        assert (await anext(seen)).topic == "pump/level"
        async with device(broker, username="other") as other:
            await other.publish("pump/level", qos=1)
        assert seen.poll() is None
    async with make_broker(form, store=tmp_path / "db") as broker:
        await broker.publish("cmd/other", "secret", qos=1)
        await broker.publish("cmd/pump", "queued", qos=1)
        assert [each.queued for each in await broker.list_sessions()] == [1]
        async with pump(broker) as client:
            await broker.publish("cmd/pump", "live", qos=1)
            assert [(await receive(client)).payload for _ in range(2)] == [b"queued", b"live"]
        await broker.delete_session("p")
        assert broker.notes("$rules").items() == []


@run_async
async def test_password_file_and_login_function_both_apply(tmp_path):
    path = tmp_path / "passwords"
    path.write_text(f"pump:{hash_pbkdf2(b'secret')}\n")
    path.chmod(0o600)
    async with make_broker(config=Config(auth=Auth(password_file=str(path)))) as broker:
        with pytest.raises(aiomqtt.MqttCodeError):
            await device(broker, username="pump", password="wrong").__aenter__()
        async with device(broker, username="pump", password="secret") as client:
            await client.publish("other", qos=1)
            assert broker.stats.dropped["refused"] == 1
            path.write_text("")
            await broker.reload()
            await until(lambda: not broker.clients)


@run_async
async def test_blocked_login_holds_up_no_client_and_ends_with_disconnect_user():
    broker = Broker(listen=ANY_PORT)
    entered = threading.Event()
    released = threading.Event()

    @broker.login
    def login(user_name, client_id):
        if client_id == "slow":
            entered.set()
            released.wait(60)
        return True

    async with broker:
        slow = asyncio.create_task(device(broker, identifier="slow", username="ann", timeout=2).__aenter__())
        await until(entered.is_set)
        async with device(broker, V311, identifier="away", username="ann", clean_session=False):
            pass
        async with device(broker, identifier="bob", username="bob"), device(broker, username="ann"):
            assert await broker.disconnect_user("ann", delete_sessions=True) >= 2
            released.set()
            with pytest.raises(aiomqtt.MqttError):
                await slow
            assert [each.client_id for each in await broker.list_sessions()] == ["bob"]


@pytest.mark.parametrize("event", ["on_connect", "may_publish", "on_publish"])
@run_async
async def test_hook_that_blocks_is_named(event, caplog):
    slow = type("Slow", (HookBase,), {event: lambda self, client, argument: time.sleep(0.5) or True})
    async with Broker(listen=ANY_PORT, hooks=slow()) as broker, device(broker) as client:
        await client.publish("a", qos=1)
    assert "hook Slow blocked all clients for" in caplog.text and f"s in {event}" in caplog.text


@run_async
async def test_mistakes_are_refused():
    with pytest.raises(ValueError, match="invalid topic 'a/#/b'"):
        Permissions(publish=["a/#/b"])
    with pytest.raises(TypeError, match="it can take user_name, password"):
        Broker().login(lambda user, secret: True)
    with pytest.raises(BrokerError, match="already"):
        make_broker().login(permissions_of)
    async with Broker(listen=[]) as broker:
        with pytest.raises(BrokerError, match="before you start"):
            broker.login(permissions_of)


@run_async
async def test_log_names_the_login_if_its_permissions_withhold_a_message(caplog):
    caplog.set_level("INFO")
    async with make_broker() as broker, device(broker, username="pump") as client:
        await client.subscribe("cmd/#", 1)
        await broker.publish("cmd/other", "secret", qos=1)
    assert "may not read 'cmd/other' (the permissions of its login, " in caplog.text


@pytest.mark.parametrize(("user_name", "is_admitted"), [("+", False), ("a/#", False), ("ann+x@b.c", True)])
@pytest.mark.parametrize("kind", ["function", "hook"])
@run_async
async def test_wildcard_that_the_login_sets_as_the_name_gets_no_permissions(kind, user_name, is_admitted):
    def login(client):
        client.user_name = user_name
        return Permissions(publish="a" if is_admitted else f"users/{user_name}")

    class Cookie(LoginHook):
        def authenticate(self, client, packet):
            return login(client)

    broker = Broker(listen="memory:", hooks=[Cookie()] if kind == "hook" else [])
    if kind == "function":
        broker.login(login)
    async with broker:
        assert (await Peer(broker).connect("c")).reason_code == (0 if is_admitted else 0x87)


@pytest.mark.parametrize(
    ("topic_filter", "is_warned"),
    [("cmd/d2", True), ("cmd/d2/#", True), ("data/d1", True), ("$share/g/cmd/d2", True), ("$SYS/#", True),
     ("cmd/d1", False), ("cmd/+", False), ("#", False), ("$share/g/cmd/d1", False)],
)  # fmt: skip
@run_async
async def test_log_names_a_subscription_that_the_permissions_leave_empty(topic_filter, is_warned, caplog):
    broker = Broker(listen="memory:")
    broker.login(lambda: Permissions(publish="data/d1", subscribe="cmd/d1"))
    async with broker:
        await (peer := Peer(broker)).connect("d1")
        assert list((await peer.subscribe(topic_filter, qos=1)).reason_codes) == [1]
    assert (f"client 'd1' gets no messages on {topic_filter!r}" in caplog.text) == is_warned
