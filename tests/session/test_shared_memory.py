"""Messages that several sessions hold are counted once, and small ones never wait for memory."""

from broker import Capacity, Config, Version
from broker.packet.packets import Puback, Publish
from tests.support.peer import Peer, memory_broker, message_bytes, run_async
from tests.support.waiting import until

KEPT = {"clean_start": False, "properties": {"session_expiry_interval": 100}}


async def connect(broker, client_id, version=Version.MQTT_5, **fields):
    peer = Peer(broker, version)
    await peer.connect(client_id, **fields)
    return peer


async def pipeline(publisher, payloads):
    publisher.send(*(Publish("t", each, 1, packet_id=number) for number, each in enumerate(payloads, 1)))
    for _ in payloads:
        await publisher.expect(Puback)


async def receive(subscriber, count):
    payloads = []
    for _ in range(count):
        packet = await subscriber.expect(Publish)
        subscriber.send(Puback(packet.packet_id))
        payloads.append(packet.payload)
    await subscriber.expect_nothing()
    return payloads


@run_async
async def test_backlogs_share_their_messages_and_free_them():
    payloads = [bytes([number]) * 2000 for number in range(20)]
    async with memory_broker() as broker:
        subscribers = [await connect(broker, name, properties={"receive_maximum": 1}) for name in "abcde"]
        for subscriber in subscribers:
            await subscriber.subscribe("t", qos=1)
        publisher = await connect(broker, "p")
        for _ in range(3):
            await pipeline(publisher, payloads)
        assert message_bytes(broker) < 3 * 3 * sum(map(len, payloads))
        for subscriber in subscribers:
            assert await receive(subscriber, 3 * len(payloads)) == 3 * payloads
        assert message_bytes(broker) == 0


@run_async
async def test_small_message_for_a_fleet_does_not_wait_for_full_sockets():
    async with memory_broker() as broker:
        for number in range(400):
            device = await connect(broker, f"d{number}", **KEPT)
            await device.subscribe("t", qos=1)
            device.drop()
        await until(lambda: not broker.clients)
        await broker.publish("t", bytes(3000), qos=1)
        budget = broker._core.budget
        budget.output_bytes += budget.maximum // 2
        budget.reserve(budget.maximum // 2)
        assert budget.has_many_copies
        assert await receive(await connect(broker, "d0", **KEPT), 1) == [bytes(3000)]


@run_async
async def test_queue_keeps_apart_the_messages_of_a_publisher_that_changes_its_version():
    async with memory_broker() as broker:
        subscriber = await connect(broker, "s", properties={"receive_maximum": 1})
        await subscriber.subscribe("t", qos=1)
        sent = []
        for version in (Version.MQTT_5, Version.MQTT_3_1_1, Version.MQTT_5):
            payloads = [b"x" * (len(sent) + number) for number in range(1, 20)]
            await pipeline(await connect(broker, "p", version), payloads)
            sent += payloads
        assert await receive(subscriber, len(sent)) == sent


@run_async
async def test_subscriber_that_keeps_up_gets_small_messages_without_any_memory():
    async with memory_broker(Config(capacity=Capacity(maximum_bytes=8 << 20, fast_lane=False))) as broker:
        subscriber, publisher = await connect(broker, "s"), await connect(broker, "p")
        await subscriber.subscribe("t", qos=1)
        broker._core.budget.reserve(10 << 20)
        assert await publisher.publish("t", bytes(1000), 1) == 0
        assert await receive(subscriber, 1) == [bytes(1000)]
        broker._core.budget.release(10 << 20)
