"""Handlers on a cluster get the messages of every node, whether they run in a node or in a worker."""

import asyncio
import queue
import threading
import time

import pytest

from broker import BackgroundRemoteBroker, Message, Reject
from tests.app.support import problems
from tests.cluster.admin import Admin
from tests.support.waiting import wait_for_count, wait_until


@pytest.mark.parametrize("form", ["embedded", "remote"])
def test_handler_gets_the_messages_of_every_node_and_answers_requests(cluster, form):
    nodes = [cluster.node(), cluster.node()]
    seen = queue.Queue()
    with BackgroundRemoteBroker(nodes[0].url()) as worker, BackgroundRemoteBroker(nodes[1].url()) as caller:
        app = nodes[0].broker if form == "embedded" else worker

        @app.on("{name}/n")
        def double(name: str, number: int):
            seen.put((name, number))
            return 2 * number

        for number in range(20):
            caller.publish("far/n", number, qos=1)
            worker.publish("near/n", number, qos=2)
        handled = [seen.get(timeout=60) for _ in range(40)]
        for name in ("far", "near"):
            assert [number for each, number in handled if each == name] == list(range(20))
        assert caller.request("far/n", 21, timeout=60).json() == 42
        caller.publish("state", "on", qos=1, retain=True)
        assert worker.get_retained("state").text == "on"


def test_handler_on_every_node_keeps_the_order_of_a_topic_and_outlasts_its_nodes(cluster):
    nodes = [cluster.node() for _ in range(3)]
    seen = []

    def add_handler(node, seconds):
        @node.broker.on("{name}/n")
        async def record(name: str, number: int):
            await asyncio.sleep(seconds)
            seen.append((name, number))

    for node, seconds in zip(nodes, (0.02, 0.01, 0), strict=True):
        add_handler(node, seconds)

    def in_order(name):
        return list(dict.fromkeys(number for each, number in seen if each == name))

    for stage, leaving in enumerate(nodes):
        publishers = [node.connect(f"publisher{index}") for index, node in enumerate(nodes[stage:])]
        for number in range(30 * stage, 30 * stage + 30):
            for name in "ab":
                publishers[number % len(publishers)].publish(f"{name}/n", str(number), 1)
        wait_until(lambda stage=stage: len(set(seen)) == 60 * stage + 60, "the handlers")
        leaving.stop()
    assert in_order("a") == in_order("b") == list(range(90))


def test_workers_on_different_nodes_run_in_parallel_past_a_blocked_topic(cluster):
    nodes = [cluster.node(), cluster.node()]
    released = threading.Event()
    busy = [threading.Event(), threading.Event()]
    seen = []

    def worker(index):
        remote = BackgroundRemoteBroker(nodes[index].url())

        @remote.on("{name}/n", concurrency=8)
        def handle(name: str, number: int):
            if name == "flood":
                released.wait(120)
            else:
                busy[index].set()
                busy[1 - index].wait(120)
            seen.append((name, number))

        return remote

    with worker(0) as first:
        with worker(1):
            for number in range(200):
                first.publish("flood/n", number, qos=1)
            for name in range(30):
                first.publish(f"{name}/n", 0, qos=1)
            wait_until(lambda: len(seen) == 30, "the other topics")
            released.set()
        wait_for_count(lambda: len(seen), 230, "the backlog")
    assert all(each.is_set() for each in busy)
    assert [number for name, number in seen if name == "flood"] == list(range(200))


@pytest.mark.full
def test_backlog_follows_a_new_filter_and_order_to_another_node(cluster):
    old, new = (BackgroundRemoteBroker(cluster.node().url()) for _ in range(2))
    seen = []

    @old.on("{name}/n", name="save")
    def fail(number: int):
        raise ConnectionError

    @new.on("{name}/+", name="save", order_by="name", batch=7)
    def save(numbers: list[int]):
        seen.extend(numbers)

    with old:
        for number in ("malformed", *range(150)):
            old.publish("a/n", number, qos=1)
    time.sleep(2)  # for the other node to learn that the worker has left
    with new:
        new.publish("a/other", "malformed", qos=1)
        new.publish("a/other", 150, qos=1)
        wait_for_count(lambda: len(seen), 151, "the backlog")
    assert seen == list(range(151))


@pytest.mark.parametrize("order_by", ["sender", pytest.param(False, marks=pytest.mark.full)])
def test_other_node_reports_retries_and_deletes_dead_letters_which_keep_their_flags(cluster, order_by):
    near, far = cluster.node(), cluster.node()
    seen = []

    @near.broker.on("t", order_by=order_by)
    def save(message: Message):
        seen.append((message.qos, message.retain))
        raise Reject(f"call {len(seen)}")

    far.run(far.broker.publish("t", "x", qos=2, retain=True))
    wait_until(lambda: "the latest error is Reject: call 1" in problems(far.broker))
    assert far.run(far.broker.queues.retry_dead_letters("save")) == 1
    wait_until(lambda: "the latest error is Reject: call 2" in problems(far.broker))
    assert far.run(far.broker.queues.delete_dead_letters("save")) == 1
    wait_until(lambda: "dead letter" not in problems(near.broker))
    assert seen == [(2, True)] * 2


def test_waiting_message_is_rejected_through_another_node(cluster, capsys):
    admin = Admin(cluster)
    node = cluster.node(name="b")
    seen = []

    @node.broker.on("t", on_failure="wait")
    def save(number: int):
        seen.append(number)
        return 1 / number

    device = node.connect("device")
    for payload in "01":
        device.publish("t", payload, 1)
    wait_until(lambda: seen.count(0) > 1, "a retry")
    admin.ctl(capsys, "dead", "save", "--reject", "1")
    wait_until(lambda: 1 in seen, "the next message")
    wait_until(lambda: "ZeroDivisionError" in admin.ctl(capsys, "dead", "save").out, "the dead letter")


def test_dead_letters_that_two_nodes_retry_at_once_come_once(cluster):
    nodes = [cluster.node(), cluster.node()]
    seen = []

    @nodes[0].broker.on("t")
    def save(number: int):
        seen.append(number)
        if len(seen) <= 20:
            raise Reject

    async def retry():
        return await asyncio.gather(*(node.broker.queues.retry_dead_letters("save") for node in nodes))

    publisher = nodes[1].connect()
    for number in range(20):
        publisher.publish("t", str(number), 1)
    wait_until(lambda: "20 dead letters" in problems(nodes[1].broker))
    assert sum(nodes[0].run(retry())) == 20
    publisher.publish("t", "20", 1)
    wait_until(lambda: 20 in seen, "the last message")
    assert seen[20:] == list(range(21))
