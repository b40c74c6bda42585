"""`on_publish_deliver` withholds a message by raising NotAuthorized, exactly as `can_read` does."""

import logging

import pytest

from broker import Broker, NotAuthorized
from broker.packet.packets import Publish
from tests.support.made import hook
from tests.support.peer import Peer, memory_broker, run_async


def withhold(client_id, message):
    if message.payload == b"secret":
        raise NotAuthorized("not for this client")
    return message


@pytest.mark.parametrize(
    ("topic_filter", "topic", "retain"),
    [("t", "t", False), ("t", "t", True), ("$share/g/t", "t", False), ("$queue/jobs", "$queue/jobs", False)],
)
@run_async
async def test_withheld_message_is_a_refusal_and_no_failure(topic_filter, topic, retain, caplog):
    drops = []
    made = hook(on_publish_deliver=withhold, on_dropped=lambda *drop: drops.append((drop[0], drop[2])))
    async with memory_broker(hooks=[made]) as broker:
        peer = Peer(broker)
        await peer.connect("s")
        if retain:
            await broker.publish(topic, b"secret", qos=1, retain=True)
        await peer.subscribe(topic_filter, qos=1)
        if not retain:
            await broker.publish(topic, b"secret", qos=1)
        await broker.publish(topic, b"public", qos=1)
        assert (await peer.expect(Publish)).payload == b"public"
        assert drops == [("s", "not_authorized")]
    assert all(record.levelno < logging.ERROR for record in caplog.records)


def test_provides_as_a_method_is_explained():
    with pytest.raises(TypeError, match="remove provides; the broker finds the events itself"):
        Broker(hooks=[hook(provides=lambda event: True)])
