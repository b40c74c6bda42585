"""Queues across restarts, store failures and upgrades."""

import asyncio
import gzip
from pathlib import Path

import pytest

from broker import BrokerError, StoreUnavailable
from broker.packet.packets import Puback, Pubcomp, Publish, Pubrec, Pubrel
from tests.queues.helpers import KEEP, connect, fill, offsets, pairs, progress, settings, take
from tests.support.broker_scenes import config
from tests.support.durable import Machine, broken_disk, recovered, slow_disk
from tests.support.peer import memory_broker, run_async

# Written by 0.1.0 with both prefixes in protocol.dollar_topics. The session "old" never expires. It
# subscribes to OLD_FILTERS at QoS 1, and has one message waiting for each of OLD_TOPICS.
RELEASED_STORE = Path(__file__).with_name("dollar-topics-0.1.0.db.gz")
OLD_FILTERS = ["$queue/a", "$queue/w/#", "$share/g/$queue/b", "$stream/c", "$stream/@x/+"]
OLD_TOPICS = ["$queue/a", "$queue/w/1", "$queue/b", "$stream/c", "$stream/@x/1"]


@pytest.mark.parametrize("kill", [False, True])
@pytest.mark.parametrize("topic_filter", ["$queue/q", "$stream/$queue/q"])
@run_async
async def test_session_resumes_with_its_packet_ids_and_window(tmp_path, kill, topic_filter):
    async with Machine(tmp_path, settings(cursor_interval=0)) as machine:
        await fill(machine.broker, "q", 9)
        client = await connect(machine.broker, **KEEP)
        await client.read(topic_filter, in_flight="3", start="oldest")
        sent = await client.take(3)
        client.ack(sent.pop(1))
        sent += await client.take(1)
        for _ in range(2):
            await machine.restart_as(kill)
        client = await connect(machine.broker, **KEEP)
        again = await client.take(3)
        assert offsets(again) == [1, 3, 4]
        assert [(each.packet_id, each.dup) for each in again] == [(each.packet_id, True) for each in sent]
        client.ack(*again)
        assert offsets(await client.take(3)) == [5, 6, 7]


@run_async
async def test_qos_2_is_not_repeated_after_pubrel(tmp_path):
    async with Machine(tmp_path, settings(cursor_interval=1000)) as machine:
        await fill(machine.broker, "q", 2)
        client = await connect(machine.broker, **KEEP)
        await client.read("$queue/q", qos=2)
        first, second = await client.take(2)
        async with slow_disk(machine.broker):
            client.send(Pubrec(first.packet_id))
            await client.take(0)
        await client.expect(Pubrel)
        await machine.kill()
        client = await connect(machine.broker, **KEEP)
        assert (await client.expect(Pubrel)).packet_id == first.packet_id
        assert [(each.packet_id, each.payload) for each in await client.take(1)] == [(second.packet_id, b"2")]
        assert await progress(machine.broker, "c") == (1, [2])


@run_async
async def test_offset_is_hidden_until_committed(tmp_path):
    async with Machine(tmp_path) as machine:
        client = await connect(machine.broker)
        await client.read("$queue/q")
        async with slow_disk(machine.broker):
            client.send(Publish("$queue/q", b"x", 1, packet_id=1))
            await client.take(0)
            assert (await machine.broker.queues.describe("q")).newest == 0
        assert offsets([await client.expect(Puback), await client.expect(Publish)]) == [1, 1]


@run_async
async def test_failed_release_is_appended_and_routed_once(tmp_path):
    async with Machine(tmp_path, settings(rules=("t=q",))) as machine:
        broker = machine.broker
        live = await connect(broker, "live", **KEEP)
        await live.read("t", qos=2)
        client = await connect(broker, **KEEP)
        client.send(Publish("t", b"x", 2, packet_id=1))
        await client.expect(Pubrec)
        with broken_disk(broker):
            client.send(Pubrel(1))
            while packet := await client.recv():
                assert not isinstance(packet, Pubcomp)
            with pytest.raises(StoreUnavailable):
                await broker.queues.publish("p", "q", "refused")
        await recovered(broker)
        client = await connect(broker, **KEEP)
        client.send(Pubrel(1))
        await client.expect(Pubcomp)
        await live.take(1)
        await machine.kill()
        assert (await machine.broker.queues.describe("q")).newest == 1


@pytest.mark.parametrize("fast_lane", [True, False])
@run_async
async def test_bursts_are_answered_message_by_message(tmp_path, fast_lane):
    limits = settings(config(fast_lane=fast_lane), maximum_messages=401, overflow="reject")
    packets = [Publish("$queue/q", bytes(n), 1, packet_id=n) for n in range(1, 301)]
    packets[290].properties = {"content_type": "a"}

    async def burst():
        client.send(*packets)
        answers = [await client.expect(Puback) for _ in packets]
        assert [each.packet_id for each in answers] == list(range(1, 301))
        return [(each.reason_code, pairs(each).get("offset")) for each in answers]

    async with Machine(tmp_path, limits) as machine:
        await fill(machine.broker, "q", 1)
        client = await connect(machine.broker)
        with broken_disk(machine.broker):
            assert await burst() == [(0x97, None)] * 300
        await recovered(machine.broker)
        assert await burst() + await burst() == [(0, str(n)) for n in range(2, 402)] + [(0x97, None)] * 200
        assert machine.broker.stats.publish_received == 900
        await machine.kill()
        async with machine.broker.streams.subscribe("$queue/q", start=2) as records:
            stored = [record.message.payload for record in await take(records, 400)]
        assert stored == [packet.payload for packet in packets + packets[:100]]


@pytest.mark.parametrize("listed", [("$queue/", "$stream/"), ()])
@run_async
async def test_released_store_with_dollar_subscriptions(tmp_path, caplog, listed):
    store = tmp_path / "broker.db"
    store.write_bytes(gzip.decompress(RELEASED_STORE.read_bytes()))
    async with memory_broker(config(dollar_topics=listed), store=store) as broker:
        assert list(broker._core.sessions.get("old").subscriptions) == OLD_FILTERS
        client = await connect(broker, "old", **KEEP)
        assert [each.topic_name for each in await client.take(5)] == OLD_TOPICS
        for topic_name in OLD_TOPICS:
            if topic_name == "$stream/c" and not listed:
                topic_name = "c"
            await broker.publish(topic_name, qos=1)
            assert [each.topic_name for each in await client.take(1)] == [topic_name]
    assert not [record for record in caplog.records if record.levelname == "ERROR"]


@pytest.mark.parametrize("prefix", ["$queue/", "$queue/app/", "$stream/"])
@run_async
async def test_listed_prefix_stays_ordinary(prefix):
    async with memory_broker(config(dollar_topics=(prefix,))) as broker:
        client = await connect(broker)
        assert await client.publish(prefix + "a b", b"x", 1, retain=True) == 0x10
        await client.read(prefix + "#")
        (message,) = await client.take(1)
        assert (message.topic_name, message.retain, message.properties) == (prefix + "a b", True, {})
        if prefix != "$stream/":
            with pytest.raises(BrokerError, match="dollar_topics"):
                await broker.queues.list()


@pytest.mark.parametrize("prefix", ["$queue/", "$stream/"])
@pytest.mark.parametrize("suffix", ["t", "#"])
@run_async
async def test_broker_subscribe_stays_a_live_subscription(prefix, suffix):
    async with memory_broker() as broker, broker.subscribe(prefix + suffix) as messages:
        await broker.publish(prefix + "t", b"x")
        assert (await asyncio.wait_for(anext(messages), 5)).payload == b"x"
