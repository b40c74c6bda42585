"""Two nodes with the same forward to Kafka."""

from contextlib import closing
from dataclasses import replace

from broker.config import Forward
from tests.support.kafka import MockKafka
from tests.support.waiting import wait_until


def test_each_message_is_one_record_and_each_topic_stays_in_order(cluster):
    nodes = [cluster.node(), cluster.node()]

    def reload(node, *forwards):
        node.run(node.broker.reload(replace(node.broker.config, forwards=forwards)))

    def publish(numbers):
        for number in numbers:
            publishers[number % 2].publish(f"plant/{number % 6}", str(number), 1)
        wait_until(lambda: len(set(kafka.values())) > numbers[-1], "the records", interval=0.2)

    with closing(MockKafka()) as kafka:
        kafka.create_topic()
        for node in nodes:
            reload(node, Forward(name="lake", topic="plant/+", to=kafka.url()))
        publishers = [node.connect(f"publisher{index}") for index, node in enumerate(nodes)]
        publish(range(60))
        reload(nodes[0])
        publish(range(60, 120))
        records = sorted(kafka.read(), key=lambda record: record.key())
    assert [int(each.value()) for each in records] == sorted(range(120), key=lambda number: number % 6)
    assert len({dict(each.headers())["message_id"] for each in records}) == 120
