"""Servers stand still for a moment, so that writes are repeated while they are still being replicated."""

import time

import pytest

from tests.cluster.sessions import resume, subscriber
from tests.cluster.support import receive, watch
from tests.cluster.traffic import Traffic
from tests.conformance import wire
from tests.support.nats import WAIT_SECONDS

SESSIONS = 60
PAUSES_SECONDS = (2.8, 1.4)  # a write is repeated after a second, and an election takes at least four
LEASE_SECONDS = 120  # so that a busy machine is no reason for the node to fence itself


@pytest.mark.full
@pytest.mark.parametrize("paused", ["leader", "followers"])
@pytest.mark.parametrize("stream", ["MQ_STATE", "MQ_SHARED", "MQ_STREAMS", "MQ_LOG"])
def test_pause_amid_saves_loses_and_repeats_nothing(replicated, stream, paused):
    replicated.node().stop()  # creates the streams
    leader = replicated.leader(stream)
    followers = [server for server in replicated.servers if server is not leader]
    servers, others = ([leader], followers) if paused == "leader" else (followers, [leader])
    node = replicated.daemon(servers=others[0].url, lease=LEASE_SECONDS, checkpoint_interval=0.2)
    names = [f"device-{number}" for number in range(SESSIONS)]
    for name in names:
        subscriber(node, client_id=name).disconnect()
    queues = [f"$queue/jobs-{number}" for number in range(20)]
    traffic = Traffic(node, node)
    publisher = node.connect("publisher")
    payloads = []

    def send():
        payloads.append(b"%d" % len(payloads))
        for packet_id, topic_name in enumerate(["t", *queues], 1):
            publisher.send(wire.publish(topic_name, payloads[-1], qos=1, packet_id=packet_id))

    def wait_for_acknowledgements():
        for _ in ["t", *queues]:
            publisher.expect("PUBACK", reason_code=0, timeout=WAIT_SECONDS)

    for seconds in PAUSES_SECONDS:
        send()
        wait_for_acknowledgements()  # the next checkpoint saves all sessions
        for server in servers:
            server.pause()
        send()
        time.sleep(seconds)
        for server in servers:
            server.resume()
        wait_for_acknowledgements()
        traffic.flow(2)
    send()
    wait_for_acknowledgements()
    traffic.verify()

    def received(client):
        found = [receive(client)]
        while found[-1] != payloads[-1]:
            found.append(receive(client))
        return found

    for name in names:
        assert received(resume(node, name)) == payloads, name
    for number, queue in enumerate(queues):
        assert received(watch(node, queue, f"worker-{number}")) == payloads, queue
    assert not any(client.disconnect_codes for client in traffic.clients)
    assert "still names this node" not in node.log
