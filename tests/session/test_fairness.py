"""Who waits for a slow viewer, and how large its backlog can get."""

import asyncio
import itertools

import pytest

from broker import Version
from broker.packet.packets import Puback, Publish
from broker.session import flow_control
from tests.session.endpoint import Endpoint
from tests.support.broker_scenes import config
from tests.support.peer import Clock, Peer, memory_broker, run_async
from tests.support.wire import turns

LIMIT = 400_000
MARGIN = 100_000
CEILING = 1.5 * LIMIT + MARGIN
FRAME = bytes(10_000)


@pytest.fixture(autouse=True)
def small_margin(monkeypatch):
    monkeypatch.setattr(flow_control, "CEILING_MARGIN_BYTES", MARGIN)


def make_broker(**settings):
    return memory_broker(config(**{"maximum_queued_bytes": LIMIT, **settings}), clock=Clock())


def backlog(broker):
    return broker._core.sessions.get("viewer").backlog_bytes


async def connect(broker, client_id="", version=Version.MQTT_5):
    peer = Peer(broker, version)
    await peer.connect(client_id)
    return peer


# ---- ways to cause a backlog. Each returns what must stay alive.


async def camera(broker, topics=None, frame=FRAME, count=100):
    peer = await connect(broker, "camera")
    topics = topics or itertools.repeat("camera")
    peer.send(*(Publish(next(topics), frame, 1, packet_id=number + 1) for number in range(count)))
    return peer


async def camera_on_the_same_topic(broker):
    return await camera(broker, itertools.repeat("door"))


async def small_messages_on_new_topics(broker):
    return await camera(broker, map(str, itertools.count()), b"", 3000)


async def program(broker):
    return [asyncio.create_task(broker.publish("camera", FRAME, qos=1)) for _ in range(100)]


async def new_connections(broker, topics=None, frame=FRAME, count=100, client_id=""):
    """Send one message on each connection, and leave without waiting for the PUBACK."""
    topics = topics or itertools.repeat("camera")
    for _ in range(count):
        peer = await connect(broker, client_id)
        peer.send(Publish(next(topics), frame, 1, packet_id=1))
        await turns(3)
        peer.drop()


async def small_messages_on_new_connections(broker):
    await new_connections(broker, frame=bytes(500), count=1000)


@pytest.mark.parametrize("light", ["QoS 1", "QoS 2", "MQTT 3", "reconnecting", "program"])
@pytest.mark.parametrize(
    "cause",
    [
        camera,
        camera_on_the_same_topic,
        small_messages_on_new_topics,
        program,
        new_connections,
        small_messages_on_new_connections,
    ],
)
@run_async
async def test_light_publisher_does_not_wait(cause, light):
    async with make_broker() as broker:
        await Endpoint(broker).start("viewer", "#")
        sensor = await connect(broker, "sensor", Version.MQTT_3_1_1 if light == "MQTT 3" else Version.MQTT_5)
        _running = await cause(broker)
        while not broker._core.flow.slowdown_count:
            await turns()
        await turns(50)
        for _ in range(10):
            if light == "program":
                await asyncio.wait_for(broker.publish("door", b"open", qos=1), 5)
                continue
            if light == "reconnecting":
                sensor = await connect(broker)
            assert await sensor.publish("door", b"open", 2 if light == "QoS 2" else 1) == 0
        assert "queue_full" not in broker.stats.dropped


@run_async
async def test_light_publisher_does_not_wait_when_a_shortage_has_lowered_the_limit():
    async with make_broker(maximum_queued_bytes=1 << 26, maximum_bytes=1_000_000) as broker:
        await Endpoint(broker).start("viewer", "#")
        sensor = await connect(broker, "sensor")
        _running = await camera(broker)
        while not broker._core.flow.slowdown_count:
            await turns()
        for _ in range(10):
            assert await sensor.publish("door", b"open", 1) == 0


@run_async
async def test_light_publisher_never_waits_for_a_viewer_that_keeps_consuming():
    async with make_broker() as broker:
        viewer = await Endpoint(broker).start("viewer", "#")
        sensor = await connect(broker, "sensor")
        _running = await camera(broker, count=900)
        for _ in range(300):  # several times the sensor's share of one allowance
            await viewer.consume(3)
            assert await sensor.publish("door", b"open", 1) == 0
        assert set(broker._core.flow.slowdowns) == {("camera", "viewer")}


@run_async
async def test_many_light_publishers_cannot_outrun_a_viewer():
    async with make_broker(maximum_queued_bytes=100_000) as broker:
        viewer = await Endpoint(broker).start("viewer", "#")
        sensors = [await Endpoint(broker).start(f"sensor-{number}") for number in range(200)]

        async def check_backlog(packet):
            await turns(2)
            assert backlog(broker) < 250_000

        received, *_ = await asyncio.gather(
            viewer.consume(3000, check_backlog),
            *(each.publish(str(number), [b"x"] * 15, window=1) for number, each in enumerate(sensors)),
        )
        assert len(received) == 3000
        assert not broker.stats.dropped


@pytest.mark.parametrize(("client_id", "size"), [("", 10_000), ("camera", 10_000), ("", 1000)])
@run_async
async def test_publisher_that_reconnects_instead_of_waiting_is_refused(client_id, size):
    async with make_broker(maximum_takeovers=0) as broker:
        viewer = await Endpoint(broker).start("viewer", "#")
        count = 1_200_000 // size
        await new_connections(broker, map(str, itertools.count()), bytes(size), count, client_id)
        assert CEILING < backlog(broker) < CEILING + 2 * size + 1000
        assert list(broker.stats.dropped) == ["refused"]
        await turns(20)
        assert list(broker.clients) == ["viewer"] and not broker._core.flow.waiting()
        await viewer.consume(count - broker.stats.drops)


@run_async
async def test_subscription_of_the_program_is_protected_from_new_connections():
    async with make_broker() as broker, broker.subscribe("#", qos=1) as messages:
        await broker.publish("t", b"", qos=1)
        await anext(messages)
        await new_connections(broker, count=200)
        assert list(broker.stats.dropped) == ["refused"]


@run_async
async def test_established_publishers_wait_even_above_the_ceiling():
    async with make_broker() as broker:
        viewer = await Endpoint(broker).start("viewer", "#")
        publishers = [await connect(broker) for _ in range(10)]
        for each in publishers:
            each.send(Publish("t", bytes(LIMIT // 2), 1, packet_id=1))
        await turns(50)
        await viewer.consume(10)
        assert [(await each.expect(Puback)).reason_code for each in publishers] == [0] * 10


@run_async
async def test_new_connection_that_ignores_withheld_acknowledgements_is_paused():
    async with make_broker() as broker:
        await Endpoint(broker).start("viewer", "#")
        await new_connections(broker, count=55)
        before = backlog(broker)
        _running = await camera(broker)
        await turns(100)
        assert 2 * len(FRAME) < backlog(broker) - before < 3 * len(FRAME)
        assert not broker.stats.dropped


@pytest.mark.parametrize("limit", [100_000, 2_000_000])
@run_async
async def test_levels_follow_the_limit_of_the_subscriber(limit, caplog):
    class Subscriber:
        client_id = "archive"
        connected = True
        completed_count = 0
        waits_for_broker = False
        limit_bytes = limit
        backlog_bytes = limit + 1

        def describe_full_limit(self):
            return "its own setting"

    async with make_broker() as broker:
        flow = broker._core.flow
        subscriber = Subscriber()
        flow.overflow(subscriber)
        await connect(broker, "p")
        publisher = broker._core.clients["p"]
        assert flow.ceiling_bytes(subscriber) == 1.5 * limit + MARGIN
        assert flow.delay_acknowledgement(publisher) and not flow.delay_reading(publisher)
        subscriber.backlog_bytes = limit + limit // 4 + 1
        assert flow.delay_reading(publisher)
        assert caplog.messages == [
            "slowing publisher 'p' because client 'archive' has a full queue (its own setting)"
        ]
