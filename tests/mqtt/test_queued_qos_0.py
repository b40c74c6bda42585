"""QoS 0 messages that were stored for an offline session keep their place in the order."""

import pytest

from broker import Config, Limits
from broker.packet.packets import Puback, Publish
from tests.support.durable import Machine, committed, slow_disk
from tests.support.peer import run_async, settle

PERSISTENT = {"clean_start": False, "properties": {"session_expiry_interval": 3600, "receive_maximum": 1}}


@pytest.mark.parametrize("no_local", [False, True], ids=["fast lane", "handlers"])
@run_async
async def test_live_message_does_not_overtake_one_that_waits_for_the_disk(tmp_path, no_local):
    async with Machine(tmp_path, Config(limits=Limits(queue_qos_0=True))) as machine:
        subscriber = machine.peer()
        await subscriber.connect("subscriber", **PERSISTENT)
        await subscriber.subscribe("t", qos=1, no_local=no_local)
        subscriber.drop()
        await settle(machine.broker, "subscriber")
        publisher = machine.peer()
        await publisher.connect("publisher")
        await publisher.publish("t", b"fills the window", 1)
        await publisher.publish("t", b"stored")
        await publisher.expect_nothing()
        await committed(machine.broker)

        subscriber = machine.peer()
        await subscriber.connect("subscriber", **PERSISTENT)
        first = await subscriber.expect(Publish)
        async with slow_disk(machine.broker):
            subscriber.send(Puback(first.packet_id))
            await subscriber.expect_nothing()
            await publisher.publish("t", b"live")
            await publisher.expect_nothing()
        assert [(await subscriber.expect(Publish)).payload for _ in range(2)] == [b"stored", b"live"]
