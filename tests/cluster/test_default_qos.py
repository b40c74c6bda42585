"""In a cluster too, `publish` without `qos` waits for no subscriber, and leaves room for other messages."""

import os

import pytest

from tests.cluster.sessions import WAIT_SECONDS, resume, subscriber
from tests.cluster.test_full_store import small_cluster
from tests.support.made import hook
from tests.support.waiting import wait_until


def publish_loop(node, topic_names, size):
    async def loop():
        for topic_name in topic_names:
            await node.broker.publish(topic_name, os.urandom(size))
        await node.broker.publish("end", qos=1)

    node.run(loop())


def test_loop_leaves_room_in_the_queue_of_a_sleeping_device(cluster):
    cluster.settings["limits.maximum_queued_messages"] = 100
    first, second = cluster.node(), cluster.node()
    subscriber(second).disconnect()
    publish_loop(first, ["t"] * 200, 10)
    first.connect("publisher").publish("t", b"reboot", 1)
    device = resume(second)
    device.auto_ack = True
    payloads = [device.expect("PUBLISH", timeout=WAIT_SECONDS).payload for _ in range(51)]
    assert payloads[-1] == b"reboot"


@pytest.mark.parametrize("device_count", [1, 20])
def test_loop_leaves_room_in_the_store(make_cluster, device_count):
    dropped = []
    counter = hook(on_dropped=lambda client_id, message, reason: dropped.append(message.payload[:3]))
    node = small_cluster(make_cluster).node(hooks=[counter])
    for number in range(device_count):
        subscriber(node, f"t/{number}", client_id=f"device-{number}").disconnect()
    publish_loop(node, [f"t/{number % device_count}" for number in range(1500)], 10_000)
    quota = node.broker._core.cluster.quota
    wait_until(lambda: not quota.shortage.disk.unwritten_bytes, "the saves, which briefly count twice")
    publisher = node.connect("publisher")
    for _ in range(70):
        publisher.publish("t/0", b"cmd" + os.urandom(10_000), 1)
    assert dropped and b"cmd" not in dropped


@pytest.mark.parametrize("topic_filter", ["t", "$share/group/t"])
def test_loop_does_not_wait_for_a_full_subscriber(cluster, topic_filter):
    cluster.settings |= {"limits.maximum_queued_bytes": 100_000, "limits.stall_timeout": 600}
    node = cluster.node()
    subscriber(node, topic_filter, receive_maximum=1)
    node.run(node.broker.publish("t", bytes(60_000), qos=1))
    node.run(node.broker.publish("t", bytes(60_000), qos=1))

    async def loop():
        for _ in range(1000):
            await node.broker.publish("t", bytes(1000))

    node.run(loop())


def test_results_may_use_the_whole_queue_of_a_device_on_another_node(cluster):
    cluster.settings["limits.maximum_queued_messages"] = 100
    first, second = cluster.node(), cluster.node()
    subscriber(second).disconnect()

    async def add_handler():
        @first.broker.on("in")
        async def convert():
            for number in range(90):
                await first.broker.publish("t", number)
            await first.broker.publish("end", qos=1)
            done.append(True)

    done = []
    first.run(add_handler())
    publisher = first.connect("publisher")
    wait_until(lambda: first.run(first.broker.queues.list()))
    publisher.publish("in", b"", 1)
    wait_until(lambda: done)
    device = resume(second)
    device.auto_ack = True
    assert [int(device.expect("PUBLISH", timeout=WAIT_SECONDS).payload) for _ in range(90)] == list(range(90))
