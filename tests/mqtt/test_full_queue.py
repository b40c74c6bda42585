"""A full queue gives up its expired messages before any other, without waiting for a sweep."""

import pytest

from tests.auth.acl.support import KEEP, leave, login, received
from tests.support.broker_scenes import config
from tests.support.peer import Clock, memory_broker, run_async


@pytest.mark.parametrize("policy", ["slow_publishers", "drop_newest", "drop_oldest", "disconnect", "refuse"])
@pytest.mark.parametrize("oldest_qos", [0, 1])
@run_async
async def test_expired_message_makes_room_for_a_new_one(policy, oldest_qos):
    clock = Clock()
    settings = config(queue_full=policy, maximum_queued_messages=2, queue_qos_0=True)
    async with memory_broker(settings, clock=clock) as broker:
        await leave(broker, await login(broker, "c", "#", **KEEP), "c")
        await broker.publish("oldest", qos=oldest_qos)
        await broker.publish("expiring", qos=1, properties={"message_expiry_interval": 10})
        clock.now += 11
        await broker.publish("newest", qos=1)
        assert await received(await login(broker, "c", **KEEP)) == ["oldest", "newest"]
        assert broker.stats.dropped == {"expired": 1}
