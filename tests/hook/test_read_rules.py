"""Read rules judge the topic that was routed, with the rights of the latest login."""

import sqlite3
from contextlib import closing

import pytest

from broker import Acl, AuthStep, Capacity, Config, Protocol
from broker.packet.packets import Auth, Connect, Puback, Publish
from broker.store import repair
from broker.transport.base import Peer as Address
from tests.hook.prefixes import ByHook, ByLogin, Prefixed
from tests.support.made import hook
from tests.support.peer import Peer, memory_broker, run_async, settle

BEFORE = ("acme/a;1", "acme/b", "acme/kept", "acme/end")
AFTER = ("acme/a;1", "b", "acme/end")
SMALL = Config(capacity=Capacity(maximum_bytes=4 << 20))


async def connect(broker, client_id="device", user_name="ann", clean_start=False, **properties):
    peer = Peer(broker)
    properties["session_expiry_interval"] = 600
    connack = await peer.connect(
        client_id, user_name=user_name, clean_start=clean_start, properties=properties
    )
    assert connack.reason_code == 0
    return peer


async def leave(broker, peer):
    peer.drop()
    await settle(broker, "device")


async def fill(broker, topic_filter="#", rounds=1, size=1, is_sent=False):
    """Leave a session with *rounds* messages on each of three topics."""
    device = await connect(broker)
    await device.subscribe(topic_filter, qos=1)
    if not is_sent:
        await leave(broker, device)
    for topic_name in BEFORE[:3] * rounds:
        await broker.publish(topic_name, bytes(size), qos=1)
    if is_sent:
        await leave(broker, device)


async def drain(broker, peer):
    """Return the topics that arrive before a new message."""
    await broker.publish("acme/end", qos=1)
    topics = []
    while "end" not in topics:
        packet = await peer.expect(Publish)
        topics.append(packet.topic_name)
        if packet.qos:
            peer.send(Puback(packet.packet_id))
    return topics[:-1]


@pytest.mark.parametrize("rules", [ByLogin, ByHook])
@pytest.mark.parametrize("topic_filter", ["#", "$share/crew/#"])
@pytest.mark.parametrize("backlog", [{}, {"is_sent": True}, {"rounds": 30, "size": 60_000}], ids=str)
@run_async
async def test_restart_drops_only_revoked_topics(tmp_path, rules, topic_filter, backlog):
    store = tmp_path / "broker.db"
    async with memory_broker(SMALL, hooks=[rules(*BEFORE)], store=store) as broker:
        await fill(broker, topic_filter, **backlog)
    async with memory_broker(SMALL, hooks=[rules(*BEFORE)], store=store) as broker:
        await leave(broker, await connect(broker))  # writes the rows again
    assert repair.verify(str(store)).problems == []
    async with memory_broker(SMALL, hooks=[rules(*AFTER)], store=store) as broker:
        assert await drain(broker, await connect(broker)) == ["a;1"] * backlog.get("rounds", 1)


@pytest.mark.parametrize("rules", [ByLogin, ByHook])
@run_async
async def test_backlog_that_was_sent_at_once_keeps_its_routed_topics(rules):
    rules = rules(*BEFORE)
    async with memory_broker(hooks=[rules]) as broker:
        await fill(broker, rounds=20)
        await leave(broker, await connect(broker))
        rules.readable = AFTER
        broker.ask_again()
        assert await drain(broker, await connect(broker)) == ["a;1"] * 20


@run_async
async def test_reload_after_a_restart_drops_only_revoked_topics(tmp_path):
    acl = tmp_path / "acl"
    acl.write_text("user ann\ntopic read acme/#\n")
    options = {
        "config": Config(acl=Acl(file=str(acl))),
        "hooks": [Prefixed()],
        "store": tmp_path / "broker.db",
    }
    async with memory_broker(**options) as broker:
        await fill(broker, rounds=2)
    async with memory_broker(**options) as broker:
        device = await connect(broker, receive_maximum=1)
        acl.write_text("user ann\n" + "".join(f"topic read {each}\n" for each in AFTER))
        await broker.reload()
        assert await drain(broker, device) == ["a;1"] * 2


@run_async
async def test_restored_shared_message_moves_to_another_member(tmp_path):
    options = {"hooks": [ByLogin(*BEFORE)], "store": tmp_path / "broker.db"}
    async with memory_broker(**options) as broker:
        await fill(broker, "$share/crew/#")
    async with memory_broker(**options) as broker:
        other = await connect(broker, "other")
        await other.subscribe("$share/crew/#", qos=1)
        await broker.delete_session("device")
        assert await drain(broker, other) == ["a;1", "b", "acme/kept"]


@pytest.mark.parametrize("rules", [ByLogin, ByHook])
@pytest.mark.parametrize("size", [1, 400_000], ids=["in memory", "moved to disk"])
@pytest.mark.parametrize(
    ("user_name", "expected"), [("ann", ["a;1", "b", "acme/kept"]), ("bob", ["acme/kept"])]
)
@run_async
async def test_backlog_without_routed_topics_is_kept_for_its_user(tmp_path, rules, size, user_name, expected):
    options = {"hooks": [rules(*BEFORE)], "store": tmp_path / "broker.db"}
    async with memory_broker(**options) as broker:
        await fill(broker, size=size, rounds=2, is_sent=size == 1)
    with closing(sqlite3.connect(options["store"])) as db:
        db.executescript("UPDATE delivery SET identifiers = ''; PRAGMA user_version = 5")
        db.executescript(
            "INSERT INTO delivery SELECT id, session, content, 1, 0, 0, '', '', 0, 0 FROM backlog;"
            "DELETE FROM backlog"
        )
    config = Config(capacity=SMALL.capacity, protocol=Protocol(takeover="any"))
    async with memory_broker(config, **options) as broker:
        await leave(broker, await connect(broker))
    async with memory_broker(config, **options) as broker:
        broker.ask_again()
        assert await drain(broker, await connect(broker, user_name=user_name)) == expected * 2


@pytest.mark.parametrize("login", ["clean start", "resumed", "takeover", "AUTH"])
@pytest.mark.parametrize("topic_filter", ["#", "$share/crew/#"])
@pytest.mark.parametrize("qos", [0, 1])
@run_async
async def test_login_forgets_the_answers_about_that_client(login, topic_filter, qos):
    readable = {"device": "app/1", "bystander": "app/1"}
    rules = hook(
        on_auth=lambda *_: AuthStep(done=True),
        user_may_receive=lambda user_name, client_id, topic_name: topic_name == readable[client_id],
    )
    method = {"authentication_method": "token"}

    async def expect_only(topic_name):
        for each in ("app/1", "app/2") * 3:
            await publisher.publish(each, qos=qos)
        for peer, expected in ((device, topic_name), (bystander, "app/1")):
            assert [(await peer.expect(Publish)).topic_name for _ in range(3)] == [expected] * 3
            await peer.expect_nothing()

    async with memory_broker(hooks=[rules]) as broker:
        publisher = await connect(broker, "publisher", **method)
        bystander = await connect(broker, "bystander", **method)
        await bystander.subscribe("#")
        device = await connect(broker, **method)
        await device.subscribe(topic_filter)
        await expect_only("app/1")
        readable.update(device="app/2", bystander="app/2")
        if login == "AUTH":
            device.send(Auth(0x19, method))
            await device.expect(Auth)
        else:
            if login != "takeover":
                await leave(broker, device)
            device = await connect(broker, clean_start=login == "clean start", **method)
        if login == "clean start":
            await device.subscribe(topic_filter)
        await expect_only("app/2")


@run_async
async def test_login_at_another_front_end_forgets_the_answers():
    rules = ByHook()
    async with memory_broker(hooks=[rules]) as broker:
        core = broker._core
        for rules.readable in (["t"], []):
            client = await core.access.connect(
                Address("memory", "memory"), Connect("c", password=b"x"), print, protocol="cable"
            )
            assert core.router.may_receive(client, "t") == bool(rules.readable)
            await core.access.disconnect(client)


@pytest.mark.parametrize("rules", [ByLogin, ByHook])
@run_async
async def test_login_applies_its_rights_to_the_backlog(rules):
    rules = rules(*BEFORE)
    async with memory_broker(hooks=[rules]) as broker:
        await fill(broker)
        rules.readable = AFTER
        assert await drain(broker, await connect(broker)) == ["a;1"]


@run_async
async def test_reauthentication_asks_again_about_what_the_client_sent():
    writable = ["t"]
    rules = hook(
        on_auth=lambda *_: AuthStep(done=True),
        on_subscribe=lambda client, request: request.topic_filter == "end" and request,
        may_publish=lambda client, topic_name: topic_name in writable,
    )
    config = Config(protocol=Protocol(re_check_subscriptions=True))
    async with memory_broker(config, hooks=[rules, ByHook(*BEFORE)]) as broker:
        device = await connect(broker, authentication_method="token")
        await device.subscribe("end")
        assert await device.publish("t", qos=1) < 0x80
        writable.clear()
        device.send(Auth(0x19, {"authentication_method": "token"}))
        await device.expect(Auth)
        assert await device.publish("t", qos=1) == 0x87
        assert await drain(broker, device) == []


@run_async
async def test_cached_answer_counts_as_a_denial_only_if_it_refuses():
    rules = hook(user_may_receive=lambda user_name, client_id, topic_name: topic_name != "secret")
    async with memory_broker(hooks=[rules]) as broker:
        device = await connect(broker)
        for topic_filter in ("#", "+"):  # each subscription has the routes computed again
            await device.subscribe(topic_filter, qos=0)
            for topic_name in ("secret", "open"):
                await broker.publish(topic_name)
            assert (await device.expect(Publish)).topic_name == "open"
        [info] = await broker.list_devices()
        assert (info.denied_reads, info.denied_read_topic) == (2, "secret")
