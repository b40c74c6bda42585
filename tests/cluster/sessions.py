"""Persistent sessions, and a node that the test can cut off."""

from tests.cluster.harness import KEPT

TAKEN_OVER = 0x8E
WAIT_SECONDS = 20


def subscriber(node, topic_filter="t", qos=1, client_id="device", **options):
    client = node.connect(client_id, **KEPT | options)
    client.subscribe(topic_filter, qos=qos)
    return client


def resume(node, client_id="device", **options):
    return node.connect(client_id, session_present=True, **KEPT, **options)


def expect_only(client, publisher, *payloads, topic_name="t"):
    """Check that exactly these messages come before a new one."""
    client.auto_ack = True
    for payload in payloads:
        client.expect("PUBLISH", payload=payload, timeout=WAIT_SECONDS)
    publisher.publish(topic_name, b"end", 1)
    client.expect("PUBLISH", payload=b"end")


def stream_state(cluster, name):
    return cluster.server.api(f"STREAM.INFO.{name}")["state"]


def doomed_node(cluster, **options):
    """Return a node, and a function that cuts it off from NATS before it can save anything more."""
    proxy = cluster.proxy()
    node = cluster.node(servers=proxy.url, **options)
    cluster.cleanup.callback(proxy.heal)  # so that it stops without waiting for a timeout
    return node, proxy.cut
