"""Every node has the forwards, and each message is forwarded by one of them."""

from dataclasses import replace

from broker.config import Forward
from tests.forwards.support import MockWebhook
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
