"""The MQTT interface of queues and streams, packet by packet."""

import json

import pytest

from broker import HookBase, NotAuthorized, SessionActive, Version
from broker.packet.packets import Puback, Pubcomp, Publish, Pubrec, Pubrel, Unsuback, Unsubscribe, Will
from broker.queues.policy import QueuePolicy
from tests.queues.helpers import (
    KEEP,
    connect,
    fill,
    offsets,
    pairs,
    progress,
    settings,
    take,
    user_properties,
)
from tests.support.broker_scenes import config
from tests.support.peer import Clock, Peer, memory_broker, run_async
from tests.support.wire import turns


async def snapshot(broker):
    return await broker.queues.list(), await broker.streams.list(), await broker.queues.list_clients()


@pytest.mark.parametrize(
    ("topic_filter", "options", "code", "reason"),
    [
        ("$queue/#", {}, 0xA2, "wildcards"),
        ("$share/g/$queue/+", {}, 0xA2, "wildcards"),
        ("$stream/a/+", {}, 0xA2, "wildcards"),
        ("$queue/", {}, 0x8F, "invalid queue name"),
        ("$queue/a,b", {}, 0x8F, "invalid queue name"),
        ("$stream/$queue/@a", {}, 0x8F, "invalid queue name"),
        ("$stream/@1", {}, 0x8F, "cannot have a stream"),
        ("$stream/$share/g/t", {}, 0x8F, "cannot have a stream"),
        ("$share/g/$stream/t", {}, 0x8F, "cannot be shared"),
        ("$stream/@soon/t", {}, 0x83, "invalid start"),
        ("$stream/@2/t", {}, 0x83, "offset 2 is beyond 0"),
        ("$stream/t", {"stream_offset": "1.5"}, 0x83, "invalid stream-offset"),
        ("$queue/new", {"start": "offset=-1"}, 0x83, "invalid start"),
        ("$queue/new", {"start": "offset=" + "9" * 5000}, 0x83, "invalid start"),
        ("$queue/new", {"seek": "time=nan"}, 0x83, "invalid time"),
        ("$queue/new", {"seek": "time=2024-01-01T00:00:00"}, 0x83, "time zone"),
        ("$queue/new", {"in_flight": "0"}, 0x83, "invalid in-flight"),
        ("$queue/q", {"start": "offset=4"}, 0x83, "offset 4 is beyond 2"),
        ("$queue/q", {"start": "offset=1", "epoch": "old"}, 0x83, "unknown epoch old, current "),
    ],
)
@run_async
async def test_refused_subscription_changes_nothing(topic_filter, options, code, reason):
    async with memory_broker() as broker:
        await fill(broker, "q", 2)
        before = await snapshot(broker)
        client = await connect(broker)
        answer = await client.read(topic_filter, **options)
        assert list(answer.reason_codes) == [code]
        assert reason in answer.properties["reason_string"]
        await client.take(0)
        if not options:
            old = await connect(broker, "old", Version.MQTT_3_1_1)
            assert list((await old.read(topic_filter)).reason_codes) == [0x80]
        assert await snapshot(broker) == before


@pytest.mark.parametrize(
    ("topic_name", "options", "code"),
    [
        *((f"$queue/{name}", {}, 0x90) for name in ("", "a b", "@a", "/a", 'a"', "é", "a,", "x" * 256)),
        ("$queue/new,full", {}, 0x97),
        ("$queue/a,b,c", {}, 0x97),
        ("$queue/new", {"expect": "1"}, 0x83),
        ("$queue/new", {"expect": "x"}, 0x83),
        ("$queue/a,b", {"expect": "0"}, 0x83),
        ("$queue/new,managed", {}, 0x87),
    ],
)
@run_async
async def test_refused_publish_changes_nothing(topic_name, options, code):
    broker = memory_broker(settings(maximum_messages=1, overflow="reject", maximum_queues=3))
    broker.queues.set_policy("managed", QueuePolicy(publishers=frozenset({"boss"})))
    async with broker:
        await fill(broker, "full", 1)
        before = await snapshot(broker)
        client = await connect(broker)
        for qos in (1, 2):
            assert await client.publish(topic_name, b"x", qos, properties=user_properties(options)) == code
        if not options:
            old = await connect(broker, "old", Version.MQTT_3_1_1)
            old.send(Publish(topic_name, b"x", 1, packet_id=1))
            await old.expect_end()
        assert await snapshot(broker) == before


@pytest.mark.parametrize(
    ("topic_filter", "options", "first"),
    [
        ("$queue/q", {}, 1),
        ("$queue/q", {"start": "newest"}, 4),
        ("$queue/q", {"start": "offset=0"}, 1),
        ("$queue/q", {"start": "offset=4"}, 4),
        ("$queue/q", {"start": "time=1700000001.5"}, 2),
        ("$queue/q", {"start": "time=1700000003000"}, 3),
        ("$queue/q", {"seek": "time=2023-11-14T23:13:22+01:00"}, 2),
        ("$stream/t", {}, 4),
        ("$stream/t", {"stream_offset": "earliest"}, 1),
        ("$stream/t", {"stream_offset": "1700000002000000"}, 2),
        ("$stream/@earliest/t", {}, 1),
        ("$stream/@latest/t", {}, 4),
        ("$stream/@3/$queue/q", {}, 3),
        ("$stream/@t1700000002/t", {}, 2),
    ],
)
@run_async
async def test_start_positions(topic_filter, options, first):
    wall = Clock(1_700_000_000)
    async with memory_broker(settings(rules=("t=q",), streams={"topics": ("t",)}), wall=wall) as broker:
        for _ in range(3):
            wall.now += 1
            await broker.publish("t")
        client = await connect(broker)
        await client.read(topic_filter, **options)
        await broker.publish("t")
        got = await client.take(5 - first)
        assert offsets(got) == list(range(first, 5))
        assert {(each.topic_name, each.qos, pairs(each).get("dropped")) for each in got} == {("t", 1, None)}


@run_async
async def test_seek_moves_a_cursor_but_start_and_unsubscribe_do_not():
    async with memory_broker() as broker:
        await fill(broker, "q", 5)
        client = await connect(broker)
        await client.read("$queue/q", in_flight="2")
        stale = await client.take(2)
        await client.read("$queue/q", in_flight="2", start="offset=5")
        await client.take(0)
        await client.read("$queue/q", in_flight="2", seek="offset=2")
        fresh = await client.take(2)
        client.ack(*stale)
        client.send(Unsubscribe(2, ["$queue/q"]))
        await client.expect(Unsuback)
        assert await progress(broker, "c") == (1, [2, 3])
        client.ack(*fresh)
        await client.take(0)
        assert not (await broker.queues.describe_client("c")).active
        await client.read("$queue/q")
        assert offsets(await client.take(2)) == [4, 5]


@run_async
async def test_rejected_messages_return_and_then_go_to_the_dead_queue():
    clock = Clock()
    async with memory_broker(settings(maximum_deliveries=2), clock=clock) as broker:
        await fill(broker, "q", 2)
        await broker.queues.publish("p", "q", bytes(1000))
        client = await connect(broker, properties={"maximum_packet_size": 500})
        await client.read("$queue/q")
        retried, refused = await client.take(2)
        client.ack(refused, reason=0x80)
        client.ack(retried, reason=0x97)
        await client.take(0)
        clock.now += 1
        await broker.sweep()
        (retried,) = await client.take(1)
        assert (retried.payload, retried.dup, pairs(retried)["redelivered"]) == (b"1", False, "1")
        client.ack(retried, reason=0x83)
        await client.take(0)
        clock.now += 1
        await broker.sweep()
        await client.take(0)
        assert await progress(broker, "c") == (3, [])
        inspector = await connect(broker, "inspector")
        await inspector.read("$queue/q.dead")
        dead = [pairs(each) for each in await inspector.take(3)]
        assert [(each["dead-queue"], each["dead-index"], each["dead-reason"]) for each in dead] == [
            ("q", "3", "packet_too_large"),
            ("q", "2", "rejected"),
            ("q", "1", "maximum_deliveries"),
        ]


@run_async
async def test_message_that_crashes_its_consumer_is_dead_lettered():
    async with memory_broker(settings(maximum_deliveries=2)) as broker:
        await fill(broker, "q", 1)
        client = await connect(broker, **KEEP)
        await client.read("$queue/q")
        for expected in (1, 1, 0):
            await client.take(expected)
            await client.cut()
            client = await connect(broker, **KEEP)
        assert (await broker.queues.describe("q.dead")).newest == 1


@run_async
async def test_retention_overtakes_a_stalled_reader():
    async with memory_broker(settings(maximum_messages=2)) as broker:
        await fill(broker, "q", 1)
        client = await connect(broker)
        await client.read("$queue/q", in_flight="1")
        await client.take(1)
        await fill(broker, "q", 9)
        await broker.sweep()
        (jumped,) = await client.take(1)
        assert (pairs(jumped)["offset"], pairs(jumped)["dropped"]) == ("9", "2-8")
        assert await progress(broker, "c") == (0, [9])


@run_async
async def test_stream_follower_gets_a_burst_longer_than_the_log():
    async with memory_broker() as broker:
        publisher, follower = await connect(broker, "p"), await connect(broker)
        await publisher.publish("t", b"before", 1)  # the fast lane now knows the topic
        await follower.read("$stream/t")
        publisher.send(*(Publish("t", b"%d" % n) for n in range(2000)))
        for number in range(2000):
            packet = await follower.expect(Publish)
            assert packet.payload == b"%d" % number
            follower.ack(packet)
        assert await broker.queues.list_clients() == []


@run_async
async def test_expired_messages_are_skipped_and_wills_are_stored():
    clock = Clock()
    async with memory_broker(settings(properties=False), clock=clock) as broker:
        for seconds in [5] * 300 + [60]:
            await broker.queues.publish("p", "q", "x", properties={"message_expiry_interval": seconds})
        everything = await connect(broker, "all")
        await everything.read("#", "+/q")
        await (await connect(broker, "w", will=Will("$queue/q", b"gone"))).cut()
        clock.now += 10
        client = await connect(broker)
        await client.read("$queue/q", qos=0)
        alive, will = await client.take(2)
        assert (alive.properties, will.payload) == ({"message_expiry_interval": 50}, b"gone")
        assert await progress(broker, "c") == (302, [])
        await everything.take(0)


@run_async
async def test_expect_at_qos_2_is_checked_again_at_release():
    async with memory_broker() as broker:
        client = await connect(broker)
        client.send(Publish("$queue/q", b"x", 2, packet_id=7, properties=user_properties({"expect": "0"})))
        assert (await client.expect(Pubrec)).reason_code == 0
        assert pairs(await client.append("$queue/q", expect="0"))["offset"] == "1"
        client.send(Pubrel(7))
        assert "offset" not in pairs(await client.expect(Pubcomp))
        assert (await broker.queues.describe("q")).newest == 1


@pytest.mark.parametrize(
    ("expiry", "option", "persistent"),
    [(0xFFFFFFFF, None, True), (3600, None, False), (0, "true", True), (0xFFFFFFFF, "false", False)],
)
@run_async
async def test_registration_follows_connect(expiry, option, persistent):
    properties = user_properties({"queue_persistent": option} if option else {})
    properties["session_expiry_interval"] = expiry
    async with memory_broker() as broker:
        await (await connect(broker, properties=properties)).read("$queue/q")
        assert (await broker.queues.describe_client("c")).persistent is persistent
        await connect(broker, clean_start=False, properties=properties)
        assert (await broker.queues.describe_client("c")).persistent is persistent


@run_async
async def test_one_active_session_across_mqtt_and_python():
    async with memory_broker() as broker:
        await fill(broker, "q", 2)
        client = await connect(broker, **KEEP)
        await client.read("$queue/q")
        await client.take(2)
        with pytest.raises(SessionActive):
            await anext(broker.queues.subscribe("c", "other"))
        await client.cut()
        async with broker.queues.subscribe("c", "q") as session:
            await (await anext(session)).ack()
            client = await connect(broker, **KEEP)
            answer = await client.read("$queue/other")
            assert list(answer.reason_codes) == [0x97]
            assert answer.properties["reason_string"].startswith("session active on ")
        await broker.sweep()
        assert offsets(await client.take(1)) == [2]
        assert await broker.queues.describe("other") is None


@pytest.mark.parametrize("qos", [0, 1])
@run_async
async def test_blocked_reader_loses_nothing_and_its_memory_is_released(qos):
    async with memory_broker(config(maximum_outbound_packets=10)) as broker:
        budget = broker._core.budget
        client = await connect(broker)
        await client.read("$queue/q", qos=qos, in_flight="1000")
        for _ in range(500):
            await broker.queues.publish("p", "q", bytes(20_000))
        await turns(100)
        assert broker.stats.publish_sent < 500
        assert offsets(await client.take(500)) == list(range(1, 501))
        await client.cut()
        await broker.queues.delete("q")
        await broker.queues.unregister("c")
    assert budget.used == 0


@run_async
async def test_delivery_hook_changes_only_its_own_copy():
    class Sign(HookBase):
        def on_publish_deliver(self, client_id, message):
            message.payload += client_id.encode()
            return message

    async with memory_broker(hooks=[Sign()]) as broker:
        await fill(broker, "q", 1)
        for client_id in "ab":
            client = await connect(broker, client_id)
            await client.read("$queue/q")
            (packet,) = await client.take(1)
            assert (packet.payload.decode(), pairs(packet)["offset"]) == (f"1{client_id}", "1")


class Secrets(HookBase):
    def __init__(self):
        self.filters = []

    def on_connect(self, client, packet):
        pass

    def may_publish(self, client, topic_name):
        return topic_name != "$queue/secret"

    def on_subscribe(self, client, request):
        self.filters.append(request.topic_filter)
        if request.topic_filter in ("secret", "$queue/secret"):
            raise NotAuthorized
        return request

    def can_read(self, client_id, topic_name):
        return topic_name != "secret"


@run_async
async def test_permissions():
    hook = Secrets()
    async with memory_broker(settings(rules=("+=all",)), hooks=[hook]) as broker:
        client = await connect(broker, user_name="ada")
        assert (await client.append("$queue/open,secret")).reason_code == 0x87
        answer = await client.read("$stream/@1/secret", "$stream/$queue/secret", "$queue/secret")
        assert list(answer.reason_codes) == [0x87] * 3
        assert hook.filters == ["secret", "$queue/secret", "$queue/secret"]
        assert await snapshot(broker) == ([], [], [])

        await client.read("$stream/$reserved/t")
        assert (await client.append("$reserved/t")).reason_code == 0x90
        await broker.publish("secret")
        await broker.publish("public")
        await client.read("$queue/all", "$stream/@1/$queue/all")
        assert [each.topic_name for each in await client.take(2)] == ["public"] * 2
        assert await progress(broker, "c") == (1, [2])

        await client.cut()
        for client_id in ("c", "$share/g"):
            other = await connect(broker, client_id, user_name="eve")
            assert list((await other.read("$queue/all")).reason_codes) == [0x87]


@run_async
async def test_sys_documents():
    clock = Clock()
    async with memory_broker(config(), clock=clock) as broker, broker.queues.subscribe("w", "a/b") as session:
        await fill(broker, "a/b", 2)
        await (await take(session, 2))[1].ack()
        stream = await broker.streams.record("t")
        client = await connect(broker)
        await client.read("$SYS/queues/#", "$SYS/streams/t", "$SYS/queue-clients/w")
        packets = await client.take(3)
        assert all(packet.retain for packet in packets)
        queue, topic, worker = (json.loads(packet.payload) for packet in packets)
        assert (queue["name"], queue["indexes"]) == ("a/b", {"newest": 2, "oldest": 1})
        assert topic["epoch"] == stream.epoch
        assert worker["subscribed_to"] == [
            {"name": "a/b", "acked_index": 2, "outstanding_index": [1], "ack_floor": 0}
        ]
        await broker.sweep()
        await fill(broker, "a/b", 1)
        await broker.streams.delete("t")
        await broker.sweep()
        await client.take(0)
        clock.now += 1
        await broker.sweep()
        changed = {packet.topic_name: packet.payload for packet in await client.take(2)}
        assert json.loads(changed["$SYS/queues/a/b"])["indexes"]["newest"] == 3
        assert changed["$SYS/streams/t"] == b""


@run_async
async def test_will_for_an_invalid_queue_is_refused_at_connect():
    async with memory_broker() as broker:
        assert (await Peer(broker).connect("c", will=Will("$queue/a b", b"gone"))).reason_code == 0x90


@run_async
async def test_large_group_shares_evenly_and_passes_over_blocked_members():
    async with memory_broker() as broker:
        blocked = [await connect(broker, f"b{n}", properties={"receive_maximum": 1}) for n in range(5)]
        free = [await connect(broker, f"f{n}") for n in range(3)]
        for client in blocked + free:
            await client.read("$share/g/$queue/q", in_flight="100")
        for offset, client in enumerate(blocked + free + free, 1):
            await fill(broker, "q", 1)
            assert offsets(await client.take(1)) == [offset]
        await fill(broker, "q", 9)
        assert sorted([n for each in free for n in offsets(await each.take(3))]) == list(range(12, 21))


@run_async
async def test_bursts_follow_changes_of_permission():
    class Gate(HookBase):
        def may_publish(self, client, topic_name):
            return self.is_open

    gate = Gate()
    async with memory_broker(hooks=[gate]) as broker:
        client = await connect(broker)
        for is_open in (True, False, True):
            gate.is_open = is_open
            broker.ask_again()
            for _ in range(3):
                client.send(*(Publish("$queue/q", b"x", 1, packet_id=n) for n in range(1, 11)))
                codes = {(await client.expect(Puback)).reason_code for _ in range(10)}
                assert codes == {0 if is_open else 0x87}
        assert (await broker.queues.describe("q")).newest == 60
