"""A verdict means what it says, and hooks accept what `publish` and `@broker.login` accept."""

import asyncio
import sqlite3
from collections import namedtuple

import pytest

from broker import LoginHook, Message, NotAuthorized, Permissions, QuotaExceeded, ReasonCode, Unavailable
from broker.packet.enums import Version
from broker.packet.packets import Publish
from tests.project.build_kind import COMPILED
from tests.support.made import QUICK, hangs, hook
from tests.support.peer import Peer, memory_broker, run_async
from tests.support.waiting import until, wait_until

OWN = Permissions(publish="own/#", subscribe="own/#")
Record = namedtuple("Record", "is_admin name")
LOGINS = ["on_connect", "LoginHook", "function"]


def broker_with_login(form, result, **settings):
    async def answer():
        await asyncio.sleep(0)
        if isinstance(result, Exception):
            raise result
        return await result() if callable(result) else result

    class Users(LoginHook):
        def authenticate(self, client, packet):
            return answer()

    hooks = {"on_connect": [hook(on_connect=lambda *_: answer())], "LoginHook": [Users()], "function": []}
    broker = memory_broker(hooks=hooks[form], **settings)
    if form == "function":
        broker.login(answer)
    return broker


@pytest.mark.parametrize(
    ("form", "result"),
    [*((each, OWN) for each in LOGINS), ("on_connect", (True, OWN)), ("on_connect", ("ann", OWN))],
)
@run_async
async def test_permissions_apply_also_after_a_restart(form, result, tmp_path):
    session = {"user_name": "ann", "clean_start": False, "properties": {"session_expiry_interval": 600}}
    for is_restart in (False, True):
        async with broker_with_login(form, result, store=tmp_path / "db") as broker:
            peer = Peer(broker)
            if not is_restart:
                await peer.connect("c", **session)
                await peer.subscribe("+/in", qos=1)
            await broker.publish("other/in", qos=int(is_restart))
            await broker.publish("own/in", qos=int(is_restart))
            if is_restart:
                await peer.connect("c", **session)
            assert (await peer.expect(Publish)).topic_name == "own/in"
            assert await peer.publish("other/out", qos=1) == ReasonCode.NOT_AUTHORIZED
            assert await peer.publish("own/out", qos=1) < 0x80


@run_async
async def test_later_hook_cannot_widen_permissions():
    results = [OWN, Permissions(publish="+/a"), True]
    async with memory_broker(hooks=[hook(on_connect=lambda *_, r=each: r) for each in results]) as broker:
        peer = Peer(broker)
        await peer.connect()
        assert [await peer.publish(each, qos=1) for each in ("own/a", "own/b", "b/a")] == [0x10, 0x87, 0x87]


@run_async
async def test_two_sets_of_permissions_allow_the_groups_of_a_queue():
    results = [Permissions(subscribe="$queue/jobs"), Permissions(subscribe="$queue/#")]
    async with memory_broker(hooks=[hook(on_connect=lambda *_, r=each: r) for each in results]) as broker:
        peer = Peer(broker)
        await peer.connect("c")
        suback = await peer.subscribe("$share/g/$queue/jobs", "$share/g/$queue/other", qos=1)
        assert list(suback.reason_codes) == [1, 0x87]


@pytest.mark.parametrize("event", ["on_connect", "on_publish", "on_accepted"])
@pytest.mark.parametrize(
    ("result", "code"),
    [
        ((False, "bad password"), 0x87),
        ((False, None), 0x87),
        ((ReasonCode.QUOTA_EXCEEDED, "too many"), 0x97),
        ((None, "unknown user"), 0x87),
        ((None, NotAuthorized()), 0x87),
        ((None, QuotaExceeded("too many")), 0x97),
        ((None, NotAuthorized), 0x87),
        ((None, QuotaExceeded), 0x97),
        ((None, ReasonCode.QUOTA_EXCEEDED), 0x97),
        ((None, False), 0x87),
        ((None, ReasonCode.SUCCESS), 0),
        ((False, OWN), 0x87),
        ((None, None), 0),
        ((None, ""), 0),
        (0, 0x87),
        ((), 0x87),
        ((True, "welcome"), 0),
        (None, 0),
        (5, 0x83),
        ({"name": "ann"}, 0x83),
        ((0, "ann"), 0x83),
        ((False, "ann", 7), 0x83),
        (Record(False, "ann"), 0x83),
    ],
    ids=repr,
)
@run_async
async def test_meaning_of_a_verdict(event, result, code):
    async with memory_broker(hooks=[hook(**{event: lambda *_: result})]) as broker, broker.subscribe("t"):
        peer = Peer(broker)
        assert ((await peer.connect()).reason_code or await peer.publish("t", qos=1)) == code


@pytest.mark.parametrize("form", LOGINS)
@run_async
async def test_reason_of_a_refusal_is_logged_but_not_sent(form, caplog):
    caplog.set_level("INFO")
    async with broker_with_login(form, (False, "unpaid\nbill")) as broker:
        connack = await Peer(broker).connect("c", user_name="ann")
    assert connack.reason_code == 0x87 and "unpaid" not in repr(connack)
    assert r"unpaid\nbill" in caplog.text


class ConnectTimeout(TimeoutError):
    pass


@pytest.mark.parametrize("form", LOGINS)
@pytest.mark.parametrize("version", [Version.MQTT_3_1_1, Version.MQTT_5])
@pytest.mark.parametrize(
    "error", [Unavailable, ConnectionRefusedError, ConnectTimeout, sqlite3.OperationalError]
)
@run_async
async def test_outage_of_a_login_is_server_unavailable(form, version, error, caplog):
    async with broker_with_login(form, error("no database")) as broker:
        connack = await Peer(broker, version).connect("c", user_name="ann")
    assert connack.reason_code == (0x88 if version is Version.MQTT_5 else 3)
    assert "no database" in caplog.text


@pytest.mark.parametrize("form", ["LoginHook", "function"])
@run_async
async def test_login_that_hangs_is_server_busy(form):
    async with broker_with_login(form, hangs, config=QUICK) as broker:
        assert (await Peer(broker).connect("c", user_name="ann")).reason_code == ReasonCode.SERVER_BUSY


@pytest.mark.parametrize("event", ["on_publish_received", "on_publish_deliver"])
@pytest.mark.parametrize(
    "changes",
    [
        *({"payload": each} for each in ("größer", 21.5, True, bytearray(b"a"), memoryview(b"a"))),
        {"json": {"a": [1, float("nan")]}},
        {"json": None},
        {"properties": {"user_property": {"unit": "C"}, "correlation_data": "7"}},
    ],
)
@run_async
async def test_with_converts_as_publish_does(event, changes):
    def change(client, message):
        return message.with_(topic="out", **changes) if message.topic == "in" else message

    async with memory_broker(hooks=[hook(**{event: change})]) as broker:
        peer = Peer(broker)
        await peer.connect()
        await peer.subscribe("#")
        await broker.publish("out", **changes)
        expected = await peer.expect(Publish)
        await peer.publish("in")
        assert await peer.expect(Publish) == expected


@pytest.mark.parametrize(
    "changes", [{"payload": {}}, {"payload": "a", "json": 1}, {"json": 1, "payload": "a"}]
)
def test_with_explains_a_wrong_payload(changes):
    with pytest.raises(TypeError, match="json"):
        Message("t").with_(**changes)


@pytest.mark.parametrize(("field", "value"), [("qos", 3), ("retain", 2), ("expires_at", float("inf"))])
@run_async
async def test_invalid_field_is_named(field, value, caplog):
    changing = hook(on_publish_received=lambda client, message: message.with_(**{field: value}))
    async with memory_broker(hooks=[changing]) as broker:
        peer = Peer(broker)
        await peer.connect()
        assert await peer.publish("t", qos=1) == 0x83
    is_checked_by_mypyc = COMPILED and field == "retain"  # at the assignment, which names no field
    assert ("bool object expected" if is_checked_by_mypyc else f"{field} must be") in caplog.text


@pytest.mark.parametrize("wait", [until, wait_until], ids=["awaits", "blocks"])
@run_async
async def test_slow_init_is_named_and_may_finish(wait, caplog):
    slow = hook(init=lambda broker: wait(lambda: "Made.init has not returned" in caplog.text, timeout=10))
    async with memory_broker(QUICK, hooks=[slow]) as broker:
        assert (await Peer(broker).connect()).reason_code == 0
