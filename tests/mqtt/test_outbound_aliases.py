"""A subscriber resolves every Topic Alias to the right topic, although some deliveries wait for the disk."""

import pytest

from broker import Config
from broker.packet.packets import Publish, Pubrec, Pubrel
from tests.support.durable import Machine
from tests.support.peer import run_async


async def resolved_topics(subscriber, count):
    """Return the payload and the topic of the next *count* messages, as a client would see them."""
    aliases = {}
    found = []
    while len(found) < count:
        packet = await subscriber.recv()
        if isinstance(packet, Publish):
            alias = packet.properties.get("topic_alias")
            if packet.topic_name:
                aliases[alias] = packet.topic_name
            found.append((packet.payload.decode(), aliases.get(alias)))
    return sorted(found)


def message(topic, qos=0, packet_id=0):
    return Publish(topic, topic.encode(), qos, packet_id=packet_id)


@pytest.mark.parametrize("maximum", [1, 10])
@pytest.mark.parametrize("case", ["own messages", "released"])
@run_async
async def test_overtaken_delivery_keeps_its_topic(tmp_path, case, maximum):
    async with Machine(tmp_path, Config()) as machine:
        subscriber = machine.peer()
        properties = {"session_expiry_interval": 60, "topic_alias_maximum": maximum}
        await subscriber.connect("subscriber", properties=properties)
        await subscriber.subscribe("#", qos=2)
        if case == "own messages":
            subscriber.send(message("door", 1, 1), message("door", 1, 2), message("temp"))
        else:
            publisher = machine.peer()
            await publisher.connect("publisher")
            publisher.send(message("door", 2, 1))
            await publisher.expect(Pubrec)
            publisher.send(Pubrel(1), message("door"), message("temp"))
        assert await resolved_topics(subscriber, 3) == [("door", "door"), ("door", "door"), ("temp", "temp")]
