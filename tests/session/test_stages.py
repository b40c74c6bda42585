"""A stage publishes for each message that it gets. Before a slow subscriber it waits, and loses nothing."""

import asyncio

import pytest

from broker import HookBase, Version
from broker.packet.packets import Puback, Publish
from broker.session import flow_control
from tests.session.endpoint import Endpoint
from tests.support.broker_scenes import config
from tests.support.peer import Clock, memory_broker, run_async, settle
from tests.support.wire import turns

LIMIT = 200_000
MARGIN = 200_000
CEILING = 1.5 * LIMIT + MARGIN
MESSAGES = [(b"%d" % number).ljust(10_000) for number in range(250)]
VERSIONS = [Version.MQTT_3_1_1, Version.MQTT_5]


@pytest.fixture(autouse=True)
def small_margin(monkeypatch):
    monkeypatch.setattr(flow_control, "CEILING_MARGIN_BYTES", MARGIN)


def make_broker(clock=None, hooks=(), **settings):
    settings = {"maximum_queued_bytes": LIMIT, **settings}
    return memory_broker(config(**settings), clock=clock or Clock(), hooks=hooks)


class Client(Endpoint):
    """An endpoint that may stay without input for any time."""

    def __init__(self, broker, version=Version.MQTT_5):
        super().__init__(broker, version)
        self.peer._read = self.peer._connection.read
        self.sent = 0

    def send(self, topic, payload, qos=1):
        self.sent += 1
        self.peer.send(Publish(topic, payload, qos, packet_id=self.sent))

    def forward(self, topic, *, awaits=False, qos=1, copies=1):
        """Publish each message to *topic*, and acknowledge it. With *awaits*, wait for the reply first."""

        async def run():
            while packet := await self.inbox.get():
                for _ in range(copies):
                    self.send(topic, packet.payload, qos)
                    if awaits:
                        await self.acknowledged.get()
                self.peer.send(Puback(packet.packet_id))

        self.forwarding = asyncio.create_task(run())
        return self


async def start_stage(broker, source, target, version=Version.MQTT_3_1_1, **options):
    stage = await Client(broker, version).start(f"stage-{source}", source)
    return stage.forward(target, **options)


async def start_source(broker, topic, messages=MESSAGES):
    source = await Client(broker).start(f"source-{topic}")
    return asyncio.create_task(source.publish(topic, messages, window=30))


async def publish_from_program(broker, topic, messages=MESSAGES):
    for start in range(0, len(messages), 25):
        await asyncio.gather(*(broker.publish(topic, each, qos=1) for each in messages[start : start + 25]))


async def read_slowly(broker, sink, count, clock=None, seconds=0):
    """Return *count* payloads. The pipeline runs ahead before each one, and *seconds* pass."""

    async def work(packet):
        await turns(60)
        if clock:
            clock.now += seconds
            await broker.sweep()
        assert not broker.stats.dropped
        largest = max(each.backlog_bytes for each in broker._core.sessions)
        assert largest < CEILING + 100_000

    async with asyncio.timeout(30):
        return await sink.consume(count, work)


@pytest.mark.parametrize("version", VERSIONS)
@pytest.mark.parametrize(("awaits", "seconds"), [(False, 1), (True, 20)])
@pytest.mark.parametrize("fast_lane", [True, False])
@run_async
async def test_stage_waits_for_a_slow_subscriber(version, awaits, seconds, fast_lane):
    clock = Clock()
    async with make_broker(clock, fast_lane=fast_lane) as broker:
        sink = await Client(broker).start("sink", "out")
        _stage = await start_stage(broker, "in", "out", version, awaits=awaits, copies=2)
        source = await start_source(broker, "in")
        received = await read_slowly(broker, sink, 500, clock, seconds)
        assert received[::2] == received[1::2] == MESSAGES
        await source


@run_async
async def test_stage_waits_before_a_small_memory_budget_is_spent(monkeypatch):
    monkeypatch.setattr(flow_control, "CEILING_MARGIN_BYTES", 32 << 20)
    async with make_broker(maximum_bytes=1_000_000) as broker:
        sink = await Client(broker).start("sink", "out")
        stage = await Client(broker, Version.MQTT_3_1_1).start("stage", "in")
        await broker.publish("in", bytes(150_000), qos=1)  # which it acknowledges after all the parts
        for payload in MESSAGES:
            stage.send("out", payload)
        assert await read_slowly(broker, sink, 250) == MESSAGES


@run_async
async def test_stage_waits_for_a_stage_that_acknowledges_less_often_than_the_stall_timeout():
    clock = Clock()
    async with make_broker(clock) as broker:
        sink = await Client(broker).start("sink", "out")
        _first = await start_stage(broker, "in", "middle", copies=2)
        _second = await start_stage(broker, "middle", "out", copies=4)
        _source = await start_source(broker, "in", MESSAGES[:60])
        assert (await read_slowly(broker, sink, 480, clock, 20))[::8] == MESSAGES[:60]


@pytest.mark.parametrize("version", VERSIONS)
@run_async
async def test_stage_that_connects_during_the_congestion_waits_too(version):
    async with make_broker() as broker:
        sink = await Client(broker).start("sink", "out")
        _early = await start_stage(broker, "a", "out", version)
        _first = await start_source(broker, "a")
        received = await read_slowly(broker, sink, 20)
        _late = await start_stage(broker, "b", "out", version)
        _second = await start_source(broker, "b")
        received += await read_slowly(broker, sink, 480)
        assert sorted(received) == sorted(2 * MESSAGES)


@run_async
async def test_program_waits_for_a_stage_that_waits():
    async with make_broker() as broker:
        sink = await Client(broker).start("sink", "out")
        _stage = await start_stage(broker, "in", "out")
        source = asyncio.create_task(publish_from_program(broker, "in"))
        assert await read_slowly(broker, sink, 250) == MESSAGES
        await source


@run_async
async def test_stage_goes_on_when_its_subscriber_has_stalled():
    clock = Clock()
    async with make_broker(clock) as broker:
        await Client(broker).start("stuck", "out")
        sink = await Client(broker).start("sink", "out")
        _stage = await start_stage(broker, "in", "out")
        _source = await start_source(broker, "in")
        reading = asyncio.create_task(sink.consume(250))
        await turns(3000)
        assert not reading.done()
        clock.now += 30
        await broker.sweep()
        assert await asyncio.wait_for(reading, 30) == MESSAGES
        assert list(broker.stats.dropped) == ["queue_full"]


@run_async
async def test_stage_that_cannot_read_while_its_write_blocks_is_not_disconnected():
    clock = Clock()
    async with make_broker(clock, send_timeout=5) as broker:
        sink = await Client(broker).start("sink", "out")
        stage = await Client(broker, Version.MQTT_3_1_1).start("stage", "in")
        stage.reader.cancel()
        for payload in MESSAGES[:100]:
            stage.send("out", payload)
        _source = await start_source(broker, "in", [bytes(2_000_000)])
        await turns(100)
        for _ in range(3):
            await broker.sweep()
            clock.now += 5
        assert "stage" in broker.clients
        assert await sink.consume(100) == MESSAGES[:100]
        for _ in range(3):
            await broker.sweep()
            clock.now += 5
        await settle(broker, "stage")


# ---- cycles. The clock stands still, so no timeout ends them.


@pytest.mark.parametrize("names", ["a", "ab", "abc"])
@run_async
async def test_cycle_that_multiplies_its_messages_is_refused(names):
    async with make_broker() as broker, asyncio.timeout(30):
        targets = names[1:] + names[0]
        _stages = [
            await start_stage(broker, name, target, Version.MQTT_5, copies=2)
            for name, target in zip(names, targets, strict=True)
        ]
        await broker.publish("a", MESSAGES[0], qos=1)
        while broker.stats.drops < 500:
            await turns()
            assert max(each.backlog_bytes for each in broker._core.sessions) < CEILING + 100_000
        assert list(broker.stats.dropped) == ["refused"]


@run_async
async def test_cycle_whose_messages_fit_below_the_ceilings_loses_nothing():
    async with make_broker() as broker, asyncio.timeout(30):
        stages = [await Client(broker).start(name, name) for name in "ab"]
        _filling = [asyncio.create_task(broker.publish(name, MESSAGES[0], qos=1)) for name in "ab" * 42]
        await turns(20)
        for stage, target in zip(stages, "ba", strict=True):
            stage.forward(target)
        while min(stage.sent for stage in stages) < 500:
            await turns()
        assert not broker.stats.dropped


class Feedback(HookBase):
    async def on_publish(self, client, message):
        if message.topic_name == "feedback":
            await self.broker.publish("in", b"", qos=1)


@pytest.mark.parametrize("through", ["subscription", "hook"])
@run_async
async def test_cycle_through_the_program_does_not_deadlock(through):
    hook = Feedback()
    async with make_broker(hooks=[hook]) as broker, asyncio.timeout(30):
        hook.broker = broker
        _stage = await start_stage(broker, "in", "out", Version.MQTT_5, copies=3)
        if through == "hook":
            sink = await start_stage(broker, "out", "feedback")
            _source = await start_source(broker, "in")
            while sink.sent < 750:
                await turns()
        else:
            messages = broker.subscribe("out", qos=1)
            _source = await start_source(broker, "in")
            for _ in range(750):
                await anext(messages)
                await broker.publish("in", b"", qos=1)
                await turns(20)
        assert not broker.stats.dropped
