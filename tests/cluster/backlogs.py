"""Fills and reads backlogs that continue in NATS."""

import re

from tests.conformance import wire
from tests.support.nats import WAIT_SECONDS

SMALL = {"capacity.maximum_bytes": "4MiB", "http.listen": "127.0.0.1:0", "cluster.checkpoint_interval": 0.1}
SIZES = [10, 3000, 700_000, 200, 50_000, 50_000, 255_000, 0]  # many in a page, and one in several


def payload_of(number, sizes=SIZES):
    return b"%d " % number + bytes([number % 251]) * sizes[number % len(sizes)]


def publish(node, numbers, sizes=SIZES, qos=1, **properties):
    publisher = node.connect("publisher")
    for number in numbers:
        publisher.send(wire.publish("t", payload_of(number, sizes), qos=qos, properties=properties))
        if qos == 2:
            publisher.expect("PUBREC", reason_code=0, timeout=WAIT_SECONDS)
            publisher.release(1)
        else:
            publisher.expect("PUBACK", reason_code=0, timeout=WAIT_SECONDS)
    return publisher


def spilled_pages(cluster):
    state = cluster.server.api("STREAM.INFO.MQ_STATE", subjects_filter="mq.s.spill.>").get("state", {})
    return len(state.get("subjects") or ())


def metric(node, name):
    return float(re.search(rf"(?m)^pybroker_{re.escape(name)} (\S+)", node.get("/metrics")[1])[1])


def receive_until(client, last, sizes=SIZES):
    """Acknowledge messages up to the number *last*, and return their numbers."""
    client.auto_ack = True
    numbers = []
    while last not in numbers[-1:]:
        payload = client.expect("PUBLISH", timeout=WAIT_SECONDS).payload
        numbers.append(int(payload.split(b" ", 1)[0]))
        assert payload == payload_of(numbers[-1], sizes)
    return numbers
