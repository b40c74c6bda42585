"""Every node has the forwards, and each message is forwarded by one of them."""

from dataclasses import replace

from broker.config import Forward
from tests.forwards.support import MockWebhook
from tests.support.influxdb import InfluxDb
from tests.support.waiting import wait_until


def test_each_message_is_forwarded_once(cluster):
    nodes = [cluster.node(), cluster.node()]

    def reload(node, *forwards):
        return node.run(node.broker.reload(replace(node.broker.config, forwards=forwards)))

    def publish(numbers):
        for number in numbers:
            publishers[number % 2].publish(f"plant/{number % 5}", str(number), 1)
        wait_until(lambda: len(set(webhook.payloads)) > numbers[-1], "the requests")

    with MockWebhook() as webhook:
        for node in nodes:
            reload(node, Forward(name="hook", topic="plant/+", to=webhook.url))
        publishers = [node.connect(f"publisher{index}") for index, node in enumerate(nodes)]
        publish(range(40))
        [warning] = reload(nodes[0]).warnings
        assert "@on/forward.hook/plant/*" in warning and "goes on filling" in warning
        publish(range(40, 80))
        assert sorted(webhook.payloads) == list(range(80))


def test_points_of_one_topic_from_two_nodes_stay_apart(cluster, tmp_path):
    nodes = [cluster.node(), cluster.node()]
    with InfluxDb(tmp_path) as influx:
        forwards = (Forward(name="states", topic="plant/+", to=influx.url, format="influx"),)
        for node in nodes:
            node.run(node.broker.reload(replace(node.broker.config, forwards=forwards)))
        publishers = [node.connect(f"publisher{index}") for index, node in enumerate(nodes)]
        for number in range(60):
            publishers[number % 2].publish("plant/press", str(number), 1)
        wait_until(lambda: influx.count("value", "states") >= 60, "the points", interval=0.1)
        assert [each["value"] for each in influx.query("SELECT value FROM states")] == list(range(60))
