"""What the nodes know about a failing consumer holds on every node."""

import asyncio

import pytest

from broker import BackgroundRemoteBroker, QuotaExceeded
from broker.config import Forward
from tests.app.support import problems
from tests.cluster.admin import Admin
from tests.cluster.forwards import reload
from tests.forwards.conftest import webhook as webhook
from tests.forwards.conftest import without_proxies as without_proxies
from tests.support.waiting import wait_until


def test_former_handler_refuses_no_publisher_on_another_node(cluster, monkeypatch):
    monkeypatch.setattr("broker.queues.handlers.queues.CHECK_SECONDS", 0.05)
    near, far = (cluster.node({"queues.maximum_messages": 40}) for _ in range(2))
    handled = []

    def make_worker(name):
        worker = BackgroundRemoteBroker(near.url(), service="billing")
        worker.on("cam/+", name=name)(lambda payload: handled.append((name, int(payload))))
        return worker

    def publish(number):
        far.run(far.broker.publish("cam/door", number, qos=1))

    with make_worker("save"):
        pass
    with make_worker("store"):
        wait_until(lambda: "runs without that handler" in problems(far.broker))
        for number in range(60):
            publish(number)
            wait_until(lambda number=number: ("store", number) in handled)
    with make_worker("save"):
        wait_until(lambda: ("save", 30) in handled and "billing.save/" not in problems(far.broker))
    with pytest.raises(QuotaExceeded):
        for number in range(60):
            publish(number)


@pytest.mark.parametrize("qos", [1, 2])
def test_removed_handler_has_room_behind_its_finished_messages(cluster, monkeypatch, qos):
    monkeypatch.setattr("broker.queues.handlers.queues.CHECK_SECONDS", 0.05)
    node = cluster.node({"queues.maximum_messages": 40})
    camera = node.connect()
    handled = []

    def make_worker(name):
        worker = BackgroundRemoteBroker(node.url(), service="billing")
        worker.on(name, name=name)(lambda payload: handled.append(int(payload)))
        return worker

    with make_worker("save"):
        for number in range(39):
            camera.publish("save", str(number), qos)
        wait_until(lambda: len(handled) == 39)
    with make_worker("other"):
        wait_until(lambda: "runs without that handler" in problems(node.broker))
        for number in range(39, 100):
            node.run(node.broker.publish("save", number, qos=qos))
        camera.publish("save", "100", qos)
    with make_worker("save"):
        wait_until(lambda: set(range(70)) <= set(handled))


def test_webhook_that_has_worked_on_another_node_waits_behind_a_login_page(cluster, webhook):
    forward = Forward(name="hook", topic="t", to=webhook.url)
    first, second = cluster.node(), cluster.node()
    reload(first, forward)
    publisher = second.connect()
    for _ in range(2):  # the second call follows the note about the first
        first.run(first.broker.publish("t", "0", qos=1))
    wait_until(lambda: len(webhook.requests) == 2)
    webhook.answer = lambda request: 303
    first.stop()
    reload(second, forward)
    publisher.publish("t", "1", 1)
    wait_until(lambda: "is failing" in problems(second.broker))
    webhook.answer = lambda request: 200
    webhook.requests.clear()
    wait_until(lambda: 1 in webhook.payloads)
    assert second.run(second.broker.queues.dead_letters(handler="hook")) == []


def test_follower_passes_bad_messages_and_is_freed_through_another_node(cluster, capsys, monkeypatch):
    monkeypatch.setattr("broker.broadcast.failures.LOOK_AHEAD_SECONDS", 0)
    monkeypatch.setattr("broker.broadcast.service.HOLDUP_SECONDS", 0)
    admin = Admin(cluster)
    node = cluster.node(name="b")
    handled = []

    def handle(number, data):
        if data != b"good":
            raise KeyError if data == b"odd" else ConnectionError
        handled.append(number)

    async def follow():
        return asyncio.create_task(node.broker.broadcast.follow("n", handle, count=4))

    admin.node.run(admin.node.broker.broadcast.publish_many([b"odd", b"good", b"offline", b"good"]))
    task = node.run(follow())
    wait_until(lambda: "stuck at message 3" in problems(node.broker))
    admin.ctl(capsys, "dead", "bq", "--reject", "3")
    wait_until(task.done)
    assert (task.result(), handled) == (None, [2, 4])
    wait_until(lambda: "ConnectionError" in admin.ctl(capsys, "dead", "bq").out)
    assert "KeyError" in admin.ctl(capsys, "dead", "bq").out
