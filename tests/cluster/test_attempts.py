"""A connection attempt or a will that a node handles late never overrides a newer connection."""

import time
from contextlib import AsyncExitStack

import pytest

from broker import Broker
from broker.cluster.streams import name_hash
from broker.packet.packets import Disconnect
from tests.cluster.harness import KEPT
from tests.cluster.support import gauge
from tests.conformance import wire
from tests.mqtt.attempts import Fleet, Observer, SlowHook, Steps, port_of
from tests.support.effort import case, quick_first
from tests.support.peer import SocketPeer, run_async
from tests.support.waiting import wait_until

WILL = wire.will("status", b"offline", 1, True)


def send_connect(node, client):
    """Send CONNECT, and wait until the node has read it."""
    received = node.broker.stats.messages_received
    client.send(wire.connect("device", will=WILL))
    wait_until(lambda: node.broker.stats.messages_received > received)


@pytest.mark.parametrize("seed", quick_first(2, range(25)))
@run_async
async def test_newest_attempt_keeps_its_session(make_cluster, seed, caplog):
    cluster = make_cluster()
    steps = Steps()
    observer = Observer(steps)
    proxies = [cluster.proxy(), cluster.proxy()]
    async with AsyncExitStack() as cleanup:
        brokers = []
        for proxy in proxies:
            config = cluster.config({"limits.maximum_takeovers": 0}, servers=proxy.url)
            broker = Broker(config, hooks=[observer, SlowHook(steps)])
            brokers.append(await cleanup.enter_async_context(broker))

        async def stall_one_link():
            stalled = fleet.choices.choice([*proxies, None])
            for proxy in proxies:
                (proxy.stall if proxy is stalled else proxy.heal)()

        fleet = Fleet(seed, brokers, steps, observer, [stall_one_link])
        cleanup.callback(fleet.close)
        await fleet.shuffle(40)
        for proxy in proxies:
            proxy.heal()
        await fleet.check(lambda: "NATS is not answering" in caplog.text)  # on a very busy machine


@pytest.mark.parametrize(
    "stalls_after", [b"", b"close_session"], ids=["before the read", "before the answer"]
)
@pytest.mark.parametrize("leaves", ["silently", "closes", case("is refused", quick=False)])
def test_stalled_attempt_does_not_close_a_later_connection(cluster, leaves, stalls_after):
    proxy = cluster.proxy()
    observer = Observer()
    a, b = cluster.node(servers=proxy.url, hooks=[observer]), cluster.node()
    if stalls_after:
        b.connect("device", **KEPT)
        proxy.stall_after = stalls_after
    else:
        proxy.stall()
    attempt = a.client()
    send_connect(a, attempt)
    wait_until(lambda: not proxy.stall_after)
    if leaves == "is refused":
        attempt.expect("CONNACK", reason_code=0x88, timeout=60)
    elif leaves == "closes":
        attempt.close()

    device = b.connect("device", will=WILL, **KEPT)
    device.publish("status", b"online", 1, retain=True)
    proxy.heal()
    wait_until(lambda: observer.answers and gauge(a, "state") == "ready")
    a.connect("later").publish("other", b"", 1)  # the held claim has had its turn
    device.subscribe("status")
    device.expect("PUBLISH", payload=b"online", retain=True)
    device.expect_nothing()


def test_delayed_request_does_not_close_a_later_connection(cluster):
    """The request to close the first connection reaches its node only after the device has reconnected."""
    proxy = cluster.proxy()
    a, b = cluster.node(), cluster.node(servers=proxy.url)
    b.connect("device", **KEPT)
    proxy.stall()
    attempt = a.client()
    send_connect(a, attempt)
    time.sleep(0.1)  # for the first node to read the record
    device = b.client()
    send_connect(b, device)
    proxy.heal()
    device.expect("CONNACK", reason_code=0)
    attempt.expect("CONNACK")
    device.publish("status", b"online", 1, retain=True)
    device.expect_nothing()


@pytest.mark.parametrize("waits_for", ["the record", "a hook"])
def test_device_that_returns_to_its_node_outlasts_its_attempt_at_another(cluster, waits_for):
    """The other node continues its claim while the owner is still admitting the newer connection."""
    owner_link, other_link = cluster.proxy(), cluster.proxy()
    steps = Steps(is_holding=False)
    owner = cluster.node(servers=owner_link.url, hooks=[Observer(steps)])
    other = cluster.node(servers=other_link.url)
    first = owner.connect("device", **KEPT)
    other_link.stall_after = b"close_session"
    attempt = other.client()
    send_connect(other, attempt)
    first.expect("DISCONNECT", reason_code=0x8E)

    if waits_for == "a hook":
        steps.start_holding("session end")
    else:
        owner_link.stall_after = rb"last_by_subj[^}]*" + name_hash("device").encode()
    device = owner.client()
    send_connect(owner, device)
    wait_until(lambda: steps.held if waits_for == "a hook" else not owner_link.stall_after)
    other_link.heal()
    attempt.expect("CONNACK")

    async def release():
        steps.release_all()

    owner.run(release())
    owner_link.heal()
    device.expect("CONNACK", reason_code=0)
    device.publish("status", b"online", 1, retain=True)
    device.expect_nothing()


@run_async
async def test_node_whose_clock_is_ahead_locks_no_client_out(cluster):
    ahead = Broker(cluster.config(), wall=lambda: time.time() + 600)
    async with ahead, Broker(cluster.config()) as behind:
        first, second = await SocketPeer.open(port_of(ahead)), await SocketPeer.open(port_of(behind))
        for peer in (first, second):
            assert (await peer.connect("device")).reason_code == 0
        assert (await first.expect(Disconnect)).reason_code == 0x8E
        first.drop()
        second.drop()


@pytest.mark.parametrize(
    ("publisher", "is_later", "delivered", "retained"),
    [
        ("same will", True, [], b"online"),
        ("another will", True, [b"offline"], b"online"),
        case("another will", False, [b"offline"], b"offline", quick=False),
        ("the device", False, [b"offline"], b"offline"),
    ],
)
def test_will_of_a_dead_node_leaves_a_later_value(cluster, publisher, is_later, delivered, retained):
    """The device has no ClientID, so it comes back as another client."""
    node = cluster.node()
    doomed = cluster.daemon(lease=4, checkpoint_interval=0.1)
    device = doomed.connect("", version=4, will=WILL)
    will = WILL if publisher == "same will" else wire.will("status", b"gone", 1, True)
    successor = device if publisher == "the device" else node.connect("", version=4, will=will)
    if not is_later:
        successor.publish("status", b"online", 1, retain=True)
    if not is_later and successor is not device:
        time.sleep(3)  # until the node's checkpoint covers the message
    doomed.kill()
    if is_later:
        successor.publish("status", b"online", 1, retain=True)
    watcher = node.connect("watcher")
    watcher.subscribe("status", retain_handling=2)
    wait_until(
        lambda: gauge(node, "adopted_sessions") == 1 and len(node.broker._core.cluster.describe_nodes()) == 1
    )
    watcher.publish("status", b"end", 1)
    for payload in [*delivered, b"end"]:
        watcher.expect("PUBLISH", payload=payload)
    assert node.run(node.broker.get_retained("status")).payload == retained
