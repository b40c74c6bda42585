"""Queues that continue on disk behave like queues in memory, across the edge of the window and restarts."""

from __future__ import annotations

import asyncio
import contextlib
import random
import sqlite3

import pytest

from broker import Config, HookBase, Limits
from broker.config.limits import maximum_stored_bytes
from broker.packet.packets import Disconnect, Puback, Pubcomp, Publish, Pubrec, Pubrel, Unsuback, Unsubscribe
from broker.store.repair import verify
from tests.support.broker_scenes import KEPT, V3, V5, config
from tests.support.durable import Machine, broken_disk, committed, recovered
from tests.support.effort import quick_first
from tests.support.peer import Peer, memory_broker, message_bytes, run_async, settle
from tests.support.waiting import until
from tests.system.durability.backlogs import Reader, assert_nothing_is_left, away, count_rows

SMALL = {"maximum_bytes": 1_000_000}  # the window is about 35 kB, and soon 0 for an offline session
RESTARTS = pytest.mark.parametrize("restart", ["none", "stop", "kill"])


def numbered(count, size=1000, first=0):
    return [(b"%d:" % number).ljust(size, b".") for number in range(first, first + count)]


async def publish(machine, payloads, topic="t/a", qos=1, **options):
    for start in range(0, len(payloads), 50):
        calls = [
            machine.broker.publish(topic, each, qos=qos, **options) for each in payloads[start : start + 50]
        ]
        await asyncio.gather(*calls)
    await committed(machine.broker)


async def restart_as(machine, restart):
    if restart != "none":
        await machine.restart_as(restart == "kill")


@pytest.mark.parametrize("seed", quick_first(4, range(60)))
@run_async
async def test_random_traffic_arrives_complete_and_in_order(tmp_path, seed):
    rng = random.Random(seed)
    async with Machine(tmp_path, config(**SMALL)) as machine:
        readers = [await away(machine, name, version=version) for name, version in (("a", V5), ("b", V3))]
        readers.append(await away(machine, "c", qos=1))
        if seed % 2:  # messages for a single session are joined on the disk
            for unused in readers[1:]:
                await machine.broker.delete_session(unused.client_id)
            del readers[1:]
        sent = []
        once = set()
        for _ in range(60):
            reader = rng.choice(readers)
            action = rng.random()
            if action < 0.4:
                qos = rng.choice((1, 1, 2))
                payloads = numbered(rng.choice((1, 3, 30)), rng.choice((8, 200, 5000, 20_000)), len(sent))[
                    :12
                ]
                if len(payloads[0]) == 8:
                    payloads = numbered(rng.choice((1, 150)), 8, len(sent))
                await _publish_burst(machine, rng, payloads, qos)
                sent += payloads
                once.update(payloads if qos == 2 else ())
            elif action < 0.45:
                for each in readers:
                    each.peer = None
                await machine.restart_as(rng.random() < 0.7)
                assert verify(str(machine.path)).problems == []
            elif reader.peer is None:
                await reader.connect()
            elif action < 0.6:
                await reader.leave()
            else:
                wanted = min(len(sent), len(set(reader.payloads)) + rng.choice((1, 20, 300)))
                while len(set(reader.payloads)) < wanted:
                    await reader.step()
        for reader in readers:
            if reader.peer is not None:
                await reader.leave()
            await reader.connect()
            session = machine.broker._core.sessions.get(reader.client_id)
            while session.backlog_bytes:
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(reader.step(), 0.05)
            assert list(dict.fromkeys(reader.payloads)) == sent
            if reader.client_id != "c":
                assert len([payload for payload in reader.payloads if payload in once]) == len(once)
        assert not machine.broker.stats.dropped
        await assert_nothing_is_left(machine)


async def _publish_burst(machine, rng, payloads, qos):
    version = rng.choice((V3, V5))
    peer = machine.peer(version)
    await peer.connect(f"p{rng.randrange(3)}")
    fields = {"properties": {"content_type": "text"}} if version is V5 and rng.random() < 0.3 else {}
    if qos == 2 or rng.random() < 0.3:
        for payload in payloads:
            assert await peer.publish("t/a", payload, qos, **fields) == 0
    else:
        peer.send(*(Publish("t/a", each, 1, packet_id=n, **fields) for n, each in enumerate(payloads, 1)))
        for _ in payloads:
            assert (await peer.expect(Puback)).reason_code == 0
    peer.send(Disconnect())
    await peer.expect_end()


@RESTARTS
@run_async
async def test_backlog_is_larger_than_the_memory_budget(tmp_path, restart):
    async with Machine(tmp_path, config(**SMALL)) as machine:
        reader = await away(machine)
        payloads = numbered(300, 10_000)
        await publish(machine, payloads)
        await restart_as(machine, restart)
        session = machine.broker._core.sessions.get("c")
        assert (session.queued_count, session.backlog_bytes) == (300, 300 * (3 + 10_000 + 300))
        assert message_bytes(machine.broker) < 70_000
        assert await (await reader.connect()).read(300) == payloads
        await assert_nothing_is_left(machine)


@RESTARTS
@pytest.mark.parametrize("version", [V3, V5])
@run_async
async def test_singly_published_messages_are_joined_into_few_rows(tmp_path, restart, version):
    publishers = []

    class Watcher(HookBase):
        def on_dropped(self, client_id, message, reason):
            publishers.append(message.client_id)

    async with Machine(tmp_path, config(**SMALL, queue_full="drop_oldest"), hooks=Watcher()) as machine:
        reader = await away(machine, version=version)
        peers = [machine.peer(V3), machine.peer(V5)]
        for number, peer in enumerate(peers):
            await peer.connect(f"p{number}")
        payloads = numbered(450, 500)
        for number, payload in enumerate(payloads):
            assert await peers[number % 2].publish("t/a", payload, 1) == 0
        await committed(machine.broker)
        assert count_rows(machine)["backlog"] < 100
        await restart_as(machine, restart)
        machine.broker._core.sessions.context.maximum_queued_messages = 251
        await publish(machine, [b"last"])
        await until(lambda: len(publishers) == 200)
        assert publishers == ["p0", "p1"] * 100
        assert await (await reader.connect()).read(251) == [*payloads[200:], b"last"]
        await assert_nothing_is_left(machine)


@pytest.mark.parametrize(
    ("limits", "expected"),
    [
        (Limits(), 1 << 30),
        (Limits(maximum_queued_bytes=64 << 20), 64 << 20),
        (Limits(queue_qos_0=True), 1 << 30),
    ],
)
def test_stored_backlog_holds_one_gibibyte_unless_a_limit_is_set(limits, expected):
    assert maximum_stored_bytes(Config(limits=limits).limits) == expected
    assert limits.maximum_queued_bytes == 64 << 20


@RESTARTS
@pytest.mark.parametrize("limit", [{"maximum_queued_messages": 200}, {"maximum_queued_bytes": 200 * 1303}])
@pytest.mark.parametrize(
    ("policy", "kept"), [("slow_publishers", slice(200)), ("drop_oldest", slice(-200, None))]
)
@run_async
async def test_explicit_limits_count_the_messages_on_disk(tmp_path, restart, limit, policy, kept):
    async with Machine(tmp_path, config(**SMALL, **limit, queue_full=policy)) as machine:
        reader = await away(machine)
        payloads = numbered(450)
        await publish(machine, payloads[:150])
        await restart_as(machine, restart)
        await publish(machine, payloads[150:])
        await until(lambda: machine.broker.stats.dropped == {"queue_full": 250})
        assert await (await reader.connect()).read(200) == payloads[kept]
        await assert_nothing_is_left(machine)


@RESTARTS
@run_async
async def test_qos_0_on_disk_gives_way_first_and_is_not_overtaken(tmp_path, restart):
    async with Machine(tmp_path, config(**SMALL, queue_qos_0=True, maximum_queued_messages=200)) as machine:
        reader = await away(machine)
        payloads = numbered(251)
        await publish(machine, payloads[:100])
        await publish(machine, payloads[100:200], qos=0)
        await restart_as(machine, restart)
        await publish(machine, payloads[200:250])
        await until(lambda: machine.broker.stats.dropped == {"queue_full": 50})
        await reader.connect()
        await machine.broker.publish("t/a", payloads[250])
        assert await reader.read(201) == payloads[:100] + payloads[150:]
        await assert_nothing_is_left(machine)


@RESTARTS
@run_async
async def test_messages_on_disk_expire_while_the_client_is_away(tmp_path, restart):
    async with Machine(tmp_path, config(**SMALL)) as machine:
        reader = await away(machine)
        lasting = []
        for first in range(0, 300, 30):
            for offset, seconds in ((0, 10), (10, 20), (20, 100)):
                payloads = numbered(10, first=first + offset)
                await publish(machine, payloads, properties={"message_expiry_interval": seconds})
            lasting += payloads
        await restart_as(machine, restart)
        for expired in (100, 200):
            await machine.advance(10.5)
            await until(lambda count=expired: machine.broker.stats.dropped == {"expired": count})
            await until(lambda: not machine.broker._core.pager._tasks)
        assert await (await reader.connect()).read(100) == lasting
        assert {packet.properties["message_expiry_interval"] for packet in reader.packets} <= {79, 80}
        await assert_nothing_is_left(machine)


class Secrets(HookBase):
    allowed = True

    def user_may_receive(self, user_name, client_id, topic_name):
        return self.allowed or topic_name != "t/secret"


class RenamedSecrets(Secrets):
    def on_publish_deliver(self, client_id, message):
        return message.with_(topic_name="renamed")


@pytest.mark.parametrize("kind", [Secrets, RenamedSecrets])
@pytest.mark.parametrize("moment", ["offline", "connected", "restart"])
@run_async
async def test_revoked_permission_applies_to_messages_on_disk(tmp_path, kind, moment):
    hook = kind()
    async with Machine(tmp_path, config(**SMALL), hooks=hook) as machine:
        reader = await away(machine)
        public = numbered(400)
        await publish(machine, public[:200])
        await publish(machine, numbered(100), "t/secret")
        await publish(machine, public[200:])
        if moment == "connected":
            await reader.connect()
        hook.allowed = False
        if moment == "restart":
            await machine.kill()
        else:
            machine.broker.ask_again()
        if moment != "connected":
            await reader.connect()
        assert await reader.read(400) == public
        assert machine.broker.stats.dropped == {"not_authorized": 100}
        await assert_nothing_is_left(machine)


@pytest.mark.parametrize("mark", [(7, 8), {"any": "object"}, None])
@run_async
async def test_hooks_see_the_mark_and_the_publisher_of_messages_from_disk(tmp_path, mark):
    seen = []

    class Watcher(HookBase):
        def on_publish_received(self, client, message):
            message.mark = mark
            return message

        def on_delivered(self, client_id, message, qos):
            seen.append((message.client_id, message.mark))

    async with Machine(tmp_path, config(**SMALL), hooks=Watcher()) as machine:
        reader = await away(machine)
        peers = [machine.peer(), machine.peer()]
        for number, peer in enumerate(peers):
            await peer.connect(f"p{number}")
        for number, payload in enumerate(numbered(80)):
            await peers[number % 2].publish("t/a", payload, 1)
        await (await reader.connect()).read(80)
        assert seen == [("p0", mark), ("p1", mark)] * 40
        await assert_nothing_is_left(machine)


@pytest.mark.parametrize("way", ["disconnects", "is deleted", "unsubscribes"])
@run_async
async def test_shared_messages_on_disk_go_to_another_member(tmp_path, way):
    async with Machine(tmp_path, config(**SMALL, shared_unacknowledged="move")) as machine:
        leaver = await away(machine, "leaver", "$share/g/t/#", qos=1)
        payloads = numbered(300)
        await publish(machine, payloads)
        other = await Reader(machine, "other").connect("$share/g/t/#", qos=1)
        if way == "is deleted":
            await machine.broker.delete_session("leaver")
        else:
            await leaver.connect(properties={**KEPT, "receive_maximum": 1})
            first = await leaver.peer.expect(Publish)
            if way == "unsubscribes":
                leaver.peer.send(Unsubscribe(5, ["$share/g/t/#"]))
                await leaver.peer.expect(Unsuback)
                leaver.peer.send(Puback(first.packet_id))
                payloads.remove(first.payload)
            else:
                await leaver.leave()
        while len(other.packets) + len(leaver.packets) < len(payloads):
            reader = leaver if leaver.peer and leaver.peer._received else other
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(reader.step(), 0.05)
            if way == "unsubscribes":  # it may finish what it has read from the disk meanwhile
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(leaver.step(), 0.001)
        assert sorted(other.payloads + leaver.payloads) == sorted(payloads)
        assert len(other.packets) > 200
        await assert_nothing_is_left(machine)


@pytest.mark.parametrize("way", ["disconnects", "is deleted"])
@run_async
async def test_shared_messages_on_disk_move_without_filling_the_memory(tmp_path, way):
    async with Machine(tmp_path, config(**SMALL)) as machine:
        leaver = await away(machine, "leaver", "$share/g/t/#", qos=1)
        await publish(machine, numbered(1200))
        await leaver.connect(properties={**KEPT, "receive_maximum": 1})
        await Reader(machine, "other").connect("$share/g/t/#", qos=1)
        other = machine.broker._core.sessions.get("other")
        peak = 0
        if way == "is deleted":
            leaving = asyncio.create_task(machine.broker.delete_session("leaver"))
        else:
            leaving = asyncio.create_task(leaver.leave())
        async with asyncio.timeout(60):
            while other.backlog_bytes < 1_400_000:
                peak = max(peak, message_bytes(machine.broker))
                await asyncio.sleep(0)
        await leaving
        assert 0 < peak < 750_000  # from here, other clients' retained messages would be refused


@pytest.mark.parametrize("restart", ["stop", "kill"])
@pytest.mark.parametrize("count", [5, 300])
@pytest.mark.parametrize("other_is_late", [False, True])
@run_async
async def test_shared_messages_of_a_member_that_stays_away_after_a_restart_move(
    tmp_path, restart, count, other_is_late
):
    async with Machine(tmp_path, config(**SMALL)) as machine:
        absent = await Reader(machine, "absent").connect("$share/g/t/#", "own", qos=1)
        await absent.leave()
        payloads = numbered(count)
        await publish(machine, payloads)
        await publish(machine, [b"private"], "own")
        other = await away(machine, "other", "$share/g/t/#", qos=1)
        await restart_as(machine, restart)
        if other_is_late:
            await machine.advance(31)
        await other.connect()
        await machine.advance(31)
        assert await other.read(count) == payloads
        assert await (await absent.connect()).read(1) == [b"private"]
        await assert_nothing_is_left(machine)


@run_async
async def test_members_that_return_after_a_restart_keep_their_shared_messages(tmp_path):
    async with Machine(tmp_path, config(**SMALL)) as machine:
        first, second = [await away(machine, name, "$share/g/t/#", qos=1) for name in ("first", "second")]
        payloads = numbered(300)
        await publish(machine, payloads)
        await machine.kill()
        await first.connect(properties={**KEPT, "receive_maximum": 1})
        await machine.advance(20)
        await second.connect(properties={**KEPT, "receive_maximum": 1})
        await machine.advance(20)
        assert [await first.read(150), await second.read(150)] == [payloads[::2], payloads[1::2]]
        await assert_nothing_is_left(machine)


@pytest.mark.parametrize("way", ["deleted", "expired", "clean start", "deleted, then killed"])
@run_async
async def test_backlog_of_an_ended_session_is_deleted_and_others_keep_the_payloads(tmp_path, way):
    async with Machine(tmp_path, config(**SMALL)) as machine:
        await away(machine, "gone", properties={"session_expiry_interval": 10})
        other = await away(machine, "other")
        payloads = numbered(1200, 200)
        await publish(machine, payloads)
        if way == "expired":
            await machine.advance(11)
        elif way == "clean start":
            await machine.peer().connect("gone")
        elif way == "deleted":
            await machine.broker.delete_session("gone")
        else:
            await machine.broker._core.pager.stop()
            await machine.broker.delete_session("gone")
            await machine.kill()
        await until(lambda: count_rows(machine)["backlog_total"] == 1)
        assert await (await other.connect()).read(1200) == payloads
        await assert_nothing_is_left(machine)


@run_async
async def test_client_that_ends_its_persistence_still_gets_the_backlog(tmp_path):
    async with Machine(tmp_path, config(**SMALL)) as machine:
        reader = await away(machine)
        payloads = numbered(400)
        await publish(machine, payloads[:300])
        await reader.connect(properties={})
        await publish(machine, payloads[300:])
        assert await reader.read(400) == payloads
        await assert_nothing_is_left(machine)


@pytest.mark.parametrize("properties", [{}, {"content_type": "text"}])
@run_async
async def test_failing_store_revokes_new_messages_and_still_delivers_the_backlog(tmp_path, properties):
    async with Machine(tmp_path, config(**SMALL)) as machine:
        reader = await away(machine)
        payloads = numbered(200)
        await publish(machine, payloads)
        peer = machine.peer()
        await peer.connect("p")
        with broken_disk(machine.broker, full=False):
            assert await peer.publish("t/a", b"refused", 1, properties=properties) == 0x83
            assert await (await reader.connect()).read(200) == payloads
        await recovered(machine.broker)
        await assert_nothing_is_left(machine)


@run_async
async def test_damaged_message_on_disk_is_skipped_and_counted(tmp_path, caplog):
    async with Machine(tmp_path, config(**SMALL)) as machine:
        reader = await away(machine)
        payloads = numbered(200)
        await publish(machine, payloads, properties={"content_type": "text"})  # so that each keeps its row
        with contextlib.closing(sqlite3.connect(machine.path, isolation_level=None)) as db:
            db.execute("UPDATE message SET topic_name = 'a/#' WHERE payload = ?", (payloads[150],))
            db.execute("DELETE FROM message WHERE payload = ?", (payloads[160],))
        del payloads[160], payloads[150]
        assert await (await reader.connect()).read(198) == payloads
        assert machine.broker.stats.dropped == {"store_failed": 2}
        assert caplog.text.count("skipped row") == 2
        await assert_nothing_is_left(machine)


@run_async
async def test_restored_queues_move_to_disk_if_they_fill_the_memory(tmp_path):
    """Stores of formats 1 to 3 have all their messages in windows, as this one does."""
    async with Machine(tmp_path) as machine:
        readers = [await away(machine, f"c{number}", f"t/{number}") for number in range(20)]
        peer = machine.peer()
        await peer.connect("p")
        for number in range(20):
            await publish(machine, numbered(10, 2000), f"t/{number}")
            peer.send(*(Publish(f"t/{number}", each, 1, packet_id=1) for each in numbered(10, 2000, 10)))
            for _ in range(10):
                await peer.expect(Puback)
        assert not count_rows(machine)["backlog"]
        machine._config = config(**SMALL)
        await machine.stop()
        assert message_bytes(machine.broker) < 320_000
        await machine.kill()
        for reader in readers:
            assert await (await reader.connect()).read(20) == numbered(20, 2000)
        await assert_nothing_is_left(machine)


@pytest.mark.parametrize("size", [10_000, 100_000], ids=["run", "message"])
@pytest.mark.parametrize("with_store", [False, True])
@run_async
async def test_payload_counts_once_for_many_sessions(tmp_path, with_store, size):
    store = tmp_path / "broker.db" if with_store else None
    async with memory_broker(config(maximum_bytes=1_000_000), store=store) as broker:
        for number in range(120):
            peer = Peer(broker)
            await peer.connect(f"device-{number}", properties=KEPT)
            await peer.subscribe("firmware", qos=1)
            peer.drop()
            await settle(broker, f"device-{number}")
        publisher = Peer(broker)
        await publisher.connect("p")
        payload = random.Random(1).randbytes(size)
        assert await publisher.publish("firmware", payload, 1) == 0
        assert message_bytes(broker) <= size + 120 * 350
        assert (await Peer(broker).connect("newcomer", properties=KEPT)).reason_code == 0
        for number in range(120):
            peer = Peer(broker)
            await peer.connect(f"device-{number}", clean_start=False, properties=KEPT)
            packet = await peer.expect(Publish)
            assert packet.payload == payload
            peer.send(Puback(packet.packet_id), Disconnect())
            await settle(broker, f"device-{number}")
        assert not broker.stats.dropped
        assert message_bytes(broker) == 0
    assert not with_store or store.stat().st_size < 1_000_000


@pytest.mark.parametrize(
    ("version", "settings", "expected"),
    [(V3, {}, 20), (V5, {}, 50), (V3, {"outbound_receive_maximum": 30}, 30)],
)
@pytest.mark.parametrize("state", ["live", "queued"])
@run_async
async def test_mqtt_3_client_gets_twenty_unfinished_qos_2_messages(version, settings, expected, state):
    async with memory_broker(config(**settings)) as broker:
        peer = Peer(broker, version)
        fields = {"clean_start": False, "properties": KEPT if version is V5 else {}}
        await peer.connect("c", **fields)
        await peer.subscribe("t", qos=2)
        if state == "queued":
            peer.drop()
            await settle(broker, "c")
        publisher = Peer(broker)
        await publisher.connect("p")
        publisher.send(*(Publish("t", b"%d" % n, 2, packet_id=n) for n in range(1, 51)))
        for _ in range(50):
            await publisher.expect(Pubrec)
        publisher.send(*(Pubrel(n) for n in range(1, 51)))
        for _ in range(50):
            await publisher.expect(Pubcomp)
        if state == "queued":
            peer = Peer(broker, version)
            await peer.connect("c", **fields)
        packets = [await peer.expect(Publish) for _ in range(expected)]
        peer.send(Pubrec(packets[0].packet_id))
        await peer.expect(Pubrel)
        await peer.expect_nothing()
        peer.send(Pubcomp(packets[0].packet_id))
        if expected < 50:
            assert (await peer.expect(Publish)).payload == b"%d" % (expected + 1)
        await peer.expect_nothing()
