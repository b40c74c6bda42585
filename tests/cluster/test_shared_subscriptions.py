"""Shared subscriptions whose members are on different nodes."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

from broker import HookBase, Unavailable
from tests.cluster.harness import KEPT
from tests.conformance import wire
from tests.support.waiting import wait_until
from tests.system.outages.hooks import Database

GROUP = "$share/workers/jobs/#"


def member(node, client_id, topic_filter=GROUP, auto_ack=True, **options):
    client = node.connect(client_id, **options)
    client.auto_ack = auto_ack
    client.subscribe(topic_filter, qos=2)
    return client


def publish(node, numbers, qos=1):
    client = node.connect("")
    for number in numbers:
        client.publish("jobs/new", str(number), qos)


def receive(client, count):
    return [int(client.expect("PUBLISH").payload) for _ in range(count)]


def collect(clients, count):
    """Return the numbers that each client has received, once there are *count* in all."""
    found = [[] for _ in clients]

    def is_complete():
        for numbers, client in zip(found, clients, strict=True):
            numbers += [int(packet.payload) for packet in client.drain()]
        return sum(map(len, found)) >= count

    wait_until(is_complete, lambda: f"{count} messages, got {found}", 15)
    return found


def test_each_group_gets_each_message_once(cluster):
    first, second = cluster.node(), cluster.node()
    workers = [member(first, "a"), member(second, "b")]
    others = [member(second, "audit", "$share/audit/jobs/#"), member(second, "plain", "jobs/#")]
    for qos in range(3):
        publish(first, range(6), qos)
        assert sorted(collect(workers, 6)) == [[0, 2, 4], [1, 3, 5]]
        assert collect(others, 12) == [list(range(6))] * 2


@pytest.mark.parametrize("choice", ["sticky", "hash"])
def test_shared_choice_keeps_a_publisher_with_one_member(cluster, choice):
    cluster.settings["protocol.shared_choice"] = choice
    first, second = cluster.node(), cluster.node()
    workers = [member(first, "a"), member(second, "b")]
    publish(first, range(4))
    assert sorted(collect(workers, 4)) == [[], [0, 1, 2, 3]]


@pytest.mark.parametrize("end", ["drop", "stop node", "clean start"])
def test_unfinished_messages_go_to_another_member_only(cluster, end):
    first, second = cluster.node(), cluster.node()
    leaver = member(second, "leaver", auto_ack=False, receive_maximum=2)
    plain = member(first, "plain", "jobs/#")
    publish(first, range(5))
    assert receive(leaver, 2) == [0, 1]
    other = member(first, "other")
    {"drop": leaver.drop, "stop node": second.stop, "clean start": lambda: first.connect("leaver")}[end]()
    assert collect([other, plain], 10) == [list(range(5))] * 2


def test_offline_member_queues_only_when_it_is_alone_and_takes_the_messages_along(cluster):
    first, second = cluster.node(), cluster.node()
    online = member(first, "online")
    member(second, "kept", **KEPT).disconnect()
    publish(first, range(4))
    assert sorted(receive(online, 4)) == [0, 1, 2, 3]
    online.unsubscribe(GROUP)
    publish(first, [4, 5])
    kept = first.connect("kept", session_present=True, **KEPT)
    publish(second, [6])
    assert collect([kept, online], 3) == [[4, 5, 6], []]


def test_member_that_leaves_a_slow_node_does_not_repeat_what_was_passed_on(cluster, monkeypatch):
    first, second = cluster.node(), cluster.node()
    mover = member(first, "mover", auto_ack=False, receive_maximum=1, **KEPT)
    publish(second, range(5), qos=2)
    assert receive(mover, 1) == [0]
    other = member(second, "other")
    for client in (mover, other):
        client.subscribe("end", qos=2)
    records = first.broker._core.cluster.records
    put = records.put

    async def slow_put(kind, name, *args):
        await asyncio.sleep(1.5 if name == "mover" else 0)
        return await put(kind, name, *args)

    monkeypatch.setattr(records, "put", slow_put)
    mover = second.connect("mover", **KEPT)
    second.connect().publish("end", "9", 2)
    assert receive(other, 5) == [1, 2, 3, 4, 9]
    assert receive(mover, 2) == [0, 9]


def test_nothing_is_lost_or_repeated_while_a_member_comes_and_goes(cluster):
    first, second = cluster.node(), cluster.node()
    steady, fickle = member(first, "steady"), member(second, "fickle")
    with ThreadPoolExecutor(1) as pool:
        publishing = pool.submit(publish, first, range(300))
        while not publishing.done():
            fickle.unsubscribe(GROUP)
            steady.fence()
            fickle.subscribe(GROUP, qos=2)
        publishing.result()
    one, other = collect([steady, fickle], 300)
    assert sorted(one + other) == list(range(300))


@pytest.mark.full
def test_messages_for_a_member_that_left_survive_the_death_of_its_node(cluster):
    """The publisher's node is cut off, so it addresses the member until after that member's node has died."""
    proxy = cluster.proxy()
    first, second = cluster.node(servers=proxy.url), cluster.daemon(lease=3)
    leaver, other = member(second, "leaver"), member(cluster.node(), "other")
    publisher = first.connect()
    proxy.stall()
    publisher.send(*(wire.publish("jobs/new", b"%d" % each, qos=1, packet_id=each + 1) for each in range(6)))
    leaver.disconnect()
    second.connect("leaver")  # CONNACK shows that the end of the former session is stored
    second.kill()
    proxy.heal()
    assert sorted(collect([other], 6)[0]) == list(range(6))


def test_member_that_cannot_take_the_size_is_not_chosen(cluster):
    first, second = cluster.node(), cluster.node()
    workers = [member(second, "small", maximum_packet_size=100), member(second, "large")]
    numbers = [10**100, 10**101]
    publish(first, numbers)
    assert collect(workers, 2) == [[], numbers]


def test_member_that_may_not_read_the_topic_is_not_chosen(cluster):
    class OnlyAnn(HookBase):
        def user_may_receive(self, user_name, client_id, topic_name):
            return client_id == "ann"

    first, second = cluster.node(hooks=[OnlyAnn()]), cluster.node(hooks=[OnlyAnn()])
    workers = [member(second, "ann"), member(second, "bob")]
    publish(first, range(4))
    assert collect(workers, 4) == [[0, 1, 2, 3], []]


def test_programs_on_two_nodes_share_a_subscription(cluster):
    nodes = [cluster.node(), cluster.node()]
    subscriptions = [node.broker.subscribe(GROUP) for node in nodes]
    for node in nodes:  # a SUBACK also waits for the node's earlier joins
        member(node, "", "$share/other/t")
    publish(nodes[0], range(2))
    assert {nodes[0].run(anext(each)).payload for each in subscriptions} == {b"0", b"1"}
    nodes[1].stop()
    publish(nodes[0], [2, 3])
    assert [nodes[0].run(anext(subscriptions[0])).payload for _ in range(2)] == [b"2", b"3"]


@pytest.mark.parametrize("is_replaced", [False, True])
def test_backlog_of_a_member_that_left_waits_for_the_end_of_a_hooks_outage(cluster, caplog, is_replaced):
    database = Database(["can_read"])
    first, second = cluster.node(hooks=database.make_hooks()), cluster.node()
    leaver = member(second, "leaver", auto_ack=False, receive_maximum=2)
    publish(first, range(5))
    assert receive(leaver, 2) == [0, 1]
    other = member(first, "other")
    database.error = Unavailable
    leaver.drop()
    wait_until(lambda: database.failures >= 5)
    if is_replaced:
        third = member(first, "third")  # first, because a group without members keeps nothing
        other.unsubscribe(GROUP)
        other = third
    database.error = None
    assert collect([other], 5) == [list(range(5))]
    caplog.clear()  # the outage's traceback is expected
