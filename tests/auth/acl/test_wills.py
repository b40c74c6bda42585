"""Permissions of wills, before and after a restart."""

import sqlite3
from contextlib import closing

import pytest

from broker import Permissions
from broker.packet.packets import Disconnect, Publish, Will
from tests.auth.acl.support import KEEP, leave, login, received, serving
from tests.support.made import hook
from tests.support.peer import Clock, run_async

DELAYED = Will("will", b"x", properties={"will_delay_interval": 600})
READ = "pattern read #\n"
WRITE = READ + "user ann\ntopic write will\n"


def identify(client, packet):
    client.attributes["known"] = True


async def wills_after_restart(folder, rules, hooks=()):
    clock = Clock()
    async with serving(folder, rules, store=True, hooks=hooks, clock=clock) as broker:
        watcher = await login(broker, "watcher", "#")
        clock.now += 601
        await broker.sweep()
        topics = await received(watcher)
    assert count_notes(folder) == 0
    return len(topics)


def count_notes(folder):
    with closing(sqlite3.connect(folder / "broker.db")) as database:
        return database.execute("SELECT count(*) FROM note WHERE key LIKE '$will/%'").fetchone()[0]


@pytest.mark.parametrize(("rules", "expected"), [(WRITE, ["will"]), (READ, [])])
@run_async
async def test_will_needs_write_access(tmp_path, rules, expected):
    async with serving(tmp_path, rules) as broker:
        watcher = await login(broker, "watcher", "#")
        await leave(broker, await login(broker, "ann", will=Will("will", b"x")), "ann")
        assert await received(watcher) == expected


@pytest.mark.parametrize(("rules", "count"), [(WRITE, 1), (READ, 0), (None, 1)])
@pytest.mark.parametrize("login_hook", ["none", "admits", "grants"])
@run_async
async def test_restored_will_follows_the_current_file(tmp_path, rules, count, login_hook):
    verdict = Permissions(publish="will", subscribe="#") if login_hook == "grants" else True
    hooks = [] if login_hook == "none" else [hook(on_connect=lambda client, packet: verdict)]
    async with serving(tmp_path, WRITE, store=True, hooks=hooks) as broker:
        await login(broker, "ann", will=DELAYED, **KEEP)
    assert await wills_after_restart(tmp_path, rules, hooks) == (count or login_hook == "grants")


@pytest.mark.parametrize(("denied_topic", "count"), [("will", 0), ("other", 1)])
@run_async
async def test_new_denial_stops_a_restored_will_that_its_login_grants(tmp_path, denied_topic, count):
    hooks = [hook(on_connect=lambda client, packet: Permissions(publish="will", subscribe="#"))]
    async with serving(tmp_path, READ, store=True, hooks=hooks) as broker:
        await login(broker, "ann", will=DELAYED, **KEEP)
    rules = f"{READ}user ann\ntopic write own/#\ntopic deny {denied_topic}\n"
    assert await wills_after_restart(tmp_path, rules, hooks) == count


@pytest.mark.parametrize("allowed", [True, False])
@pytest.mark.parametrize("crash", [True, False])
@run_async
async def test_answer_from_before_the_restart_applies(tmp_path, allowed, crash):
    hooks = [
        hook(on_connect=identify, may_publish=lambda client, _: ("known" in client.attributes) == allowed)
    ]
    image = tmp_path / "crashed"
    image.mkdir()
    async with serving(tmp_path, None, store=True, hooks=hooks) as broker:
        await login(broker, "ann", will=DELAYED, **KEEP)
        for name in ("broker.db", "broker.db-wal"):
            (image / name).write_bytes((tmp_path / name).read_bytes())
    assert await wills_after_restart(image if crash else tmp_path, None, hooks) == allowed


@run_async
async def test_ask_again_updates_the_stored_answer(tmp_path):
    topics = {"will"}
    hooks = [hook(may_publish=lambda client, topic_name: topic_name in topics)]
    async with serving(tmp_path, None, store=True, hooks=hooks) as broker:
        await leave(broker, await login(broker, "ann", will=DELAYED, **KEEP), "ann")
        topics.clear()
        broker.ask_again()
    assert await wills_after_restart(tmp_path, None, hooks) == 0


@pytest.mark.parametrize("event", ["may_publish", "on_publish"])
@run_async
async def test_restored_sender_is_not_local(tmp_path, event):
    async with serving(tmp_path, None, store=True) as broker:
        await login(broker, "ann", will=DELAYED, **KEEP)
    trusts_local = hook(**{event: lambda client, _: client.local or client.transport == "memory"})
    assert await wills_after_restart(tmp_path, None, [trusts_local]) == 0


@run_async
async def test_normal_disconnect_deletes_the_stored_answer(tmp_path):
    async with serving(tmp_path, WRITE, store=True) as broker:
        ann = await login(broker, "ann", will=DELAYED)
        ann.send(Disconnect())
        await ann.expect_end()
    assert count_notes(tmp_path) == 0


@run_async
async def test_first_permissions_from_on_connect_bind_warm_routes_and_a_restored_will(tmp_path):
    own = Permissions(publish="own", subscribe="own")
    hooks = [hook(on_connect=lambda client, packet: own if client.user_name == "ann" else True)]
    async with serving(tmp_path, None, store=True, hooks=hooks) as broker:
        bob = await login(broker, "bob", "#")
        bob.send(*[Publish("other")] * 5)
        assert await received(bob) == ["other"] * 5
        ann = await login(broker, "ann", "#", will=DELAYED, **KEEP)
        for sender in (ann, bob):
            sender.send(*[Publish("other")] * 5)
        assert await received(bob) == ["other"] * 5
        assert await received(ann) == []
    assert await wills_after_restart(tmp_path, None, hooks) == 0
