"""The publish pipeline applies the same rules to every origin, and passes messages to sinks."""

import asyncio
import re
from pathlib import Path

import pytest

from broker import Capacity, Config, Limits, Protocol, Version
from broker.core.receipt import Receipt
from broker.core.sink import TopicSink
from broker.errors import QuotaExceeded, TopicNameInvalid
from broker.hook.base import Hold
from broker.packet.packets import Disconnect, Puback, Pubcomp, Publish, Pubrec, Pubrel, Will
from tests.support.made import hook
from tests.support.peer import Clock, Peer, memory_broker, run_async, settle

OFFSET = {"user_property": [("offset", "7"), ("epoch", "e" * 200)]}  # needs a two-byte Remaining Length


class Sink(TopicSink):
    watches_ordinary_topics = True

    def __init__(self, broker):
        self.written = []
        self.refusal = None
        self.receipt = Receipt()
        broker._core.sinks.add(self)

    def handles(self, topic_name):
        return topic_name.startswith(("log", "$list/", "$SYS/broker/uptime"))

    def permission_topics(self, topic_name):
        return topic_name.removeprefix("$list/").split(",")

    def check(self, source, message):
        if self.refusal:
            raise self.refusal

    def write(self, source, message):
        self.written.append((source.origin, message.qos))
        return message, self.receipt


async def connect(broker, client_id="p", version=Version.MQTT_5, **fields):
    peer = Peer(broker, version)
    await peer.connect(client_id, **fields)
    return peer


@pytest.mark.parametrize("fast_lane", [True, False])
@pytest.mark.parametrize("retain", [False, True])
@pytest.mark.parametrize("qos", [0, 1, 2])
@run_async
async def test_sink_sees_each_message_once(qos, retain, fast_lane):
    clock = Clock()
    config = Config(capacity=Capacity(fast_lane=fast_lane, sweep_interval=0, sys_interval=5))
    async with memory_broker(config, clock=clock) as broker:
        peer = await connect(broker, version=Version.MQTT_3_1_1, will=Will("log", b"w", qos, retain))
        for _ in range(3):  # fills the caches before the sink exists
            await peer.publish("log", b"x", qos, retain=retain)
        await peer.expect_nothing()
        sink = Sink(broker)
        for topic in ["log", "other"] * 3:
            await peer.publish(topic, b"x", qos, retain=retain)
        await peer.expect_nothing()
        await broker.publish("log", b"x", qos=qos, retain=retain)
        clock.now += 5
        await broker.sweep()
        await broker.delete_session("p")
        assert sink.written == [("client", qos)] * 3 + [("program", qos), ("sys", 0), ("will", qos)]


@run_async
async def test_other_topics_stay_in_the_fast_lane():
    async with memory_broker(Config(capacity=Capacity(fast_lane=True))) as broker:
        Sink(broker)
        peer = await connect(broker)
        context = broker._mqtt_server._context
        decoded = []
        context.dispatch = lambda client, packet: decoded.append(packet.topic_name)
        peer.send(Publish("other", b""), Publish("log", b""))
        while not decoded:
            await asyncio.sleep(0)
        assert decoded == ["log"]


@pytest.mark.parametrize("fails", [False, True])
@run_async
async def test_sink_delays_the_puback(fails):
    async with memory_broker() as broker:
        stored = asyncio.get_running_loop().create_future()
        Sink(broker).receipt = Receipt(hold=Hold(stored), properties=OFFSET)
        peer = await connect(broker)
        peer.send(Publish("log", b"x", 1, packet_id=9))
        await peer.expect_nothing()
        if fails:
            stored.set_exception(QuotaExceeded(reason_string="full"))
            assert await peer.recv() == Puback(9, 0x97, {"reason_string": "full"})
        else:
            stored.set_result(None)
            assert await peer.recv() == Puback(9, 0, OFFSET)


@pytest.mark.parametrize("durable", [False, True])
@run_async
async def test_failed_write_at_pubrel_is_repeated_after_reconnecting(durable, tmp_path):
    async with memory_broker(store=tmp_path / "store" if durable else None) as broker:
        stored = asyncio.get_running_loop().create_future()
        sink = Sink(broker)
        sink.receipt = Receipt(hold=Hold(stored))
        resume = {"clean_start": False, "properties": {"session_expiry_interval": 60}}
        peer = await connect(broker, **resume)
        peer.send(Publish("log", b"x", 2, packet_id=9))
        assert await peer.recv() == Pubrec(9)
        peer.send(Pubrel(9))
        await peer.expect_nothing()
        stored.set_exception(QuotaExceeded())
        await peer.expect(Disconnect)
        sink.receipt = Receipt(properties=OFFSET)
        peer = await connect(broker, **resume)
        peer.send(Pubrel(9))
        assert await peer.recv() == Pubcomp(9, 0, OFFSET)


@pytest.mark.parametrize("qos", [1, 2])
@run_async
async def test_sink_refuses_before_anything_is_recorded(qos):
    taken = []
    async with memory_broker(hooks=hook(on_taken=lambda *args: taken.append(args))) as broker:
        sink = Sink(broker)
        sink.refusal = TopicNameInvalid()
        peer = await connect(broker)
        assert await peer.publish("$list/a", b"x", qos) == 0x90
        old = await connect(broker, "old", Version.MQTT_3_1_1)
        old.send(Publish("$list/a", b"x", qos, packet_id=1))
        await old.expect_end()
        assert (taken, sink.written, broker.stats.dropped) == ([], [], {"refused": 2})


@pytest.mark.parametrize(
    ("topic", "code"),
    [("$list/a,b", 0), ("$list/a,x", 0x87), ("$list/a,y", 0x87), ("$SYS/broker/uptime", 0x90)],
)
@run_async
async def test_permissions_on_the_topics_of_a_sink(topic, code):
    rules = hook(
        may_publish=lambda client, name: name != "x",
        on_publish=lambda client, message: message.topic_name != "y",
    )
    async with memory_broker(Config(protocol=Protocol(authorize_will="connect")), hooks=rules) as broker:
        Sink(broker)
        peer = await connect(broker)
        assert await peer.publish(topic, b"", 1) == code
        assert (await Peer(broker).connect("w", will=Will(topic, b""))).reason_code == code


@run_async
async def test_message_over_the_retained_quota_is_not_recorded():
    taken = []
    recorder = hook(on_taken=lambda client, message, dup, origin: taken.append(message.topic_name))
    async with memory_broker(
        Config(capacity=Capacity(maximum_retained_messages=1)), hooks=recorder
    ) as broker:
        await broker.publish("a", b"x", retain=True)
        with pytest.raises(QuotaExceeded):
            await broker.publish("b", b"x", retain=True)
        assert taken == ["a"]


@pytest.mark.parametrize("topic", ["a/b/c", "//", "ü" * 9])
@pytest.mark.parametrize("qos", [1, 2])
@run_async
async def test_topic_limits_apply_to_topics_that_the_program_has_used(qos, topic):
    async with memory_broker(Config(limits=Limits(maximum_topic_levels=2, maximum_topic_bytes=16))) as broker:
        peer = await connect(broker)
        await (await connect(broker, "s")).subscribe("#")
        for _ in range(3):
            await broker.publish(topic)
        assert await peer.publish(topic, b"", qos) == 0x90


@run_async
async def test_on_session_counts_every_message_of_a_run():
    events = []
    async with memory_broker(hooks=hook(on_session=lambda *event: events.append(event))) as broker:
        publisher = await connect(broker, version=Version.MQTT_3_1_1)
        away = await connect(broker, "s", Version.MQTT_3_1_1, clean_start=False)
        await away.subscribe("t", qos=1)
        away.drop()
        await settle(broker, "s")
        publisher.send(*(Publish("t", b"x", 1, packet_id=number) for number in range(1, 101)))
        for _ in range(100):
            await publisher.expect(Puback)
        await connect(broker, "s", Version.MQTT_3_1_1, clean_start=False)
        assert events[-1] == ("s", "resumed", 100)


def test_no_front_end_routes_messages_or_changes_the_tree():
    package = Path(__file__).parents[2] / "broker"
    call = re.compile(r"router\.route\b|hooks\.(on|notify)_taken\(|tree\.(un)?subscribe")
    callers = {
        path.relative_to(package).parts[0]
        for path in package.rglob("*.py")
        if call.search(path.read_text("utf-8"))
    }
    assert callers == {"core", "cluster"}  # a node routes what the pipelines of all nodes have taken
