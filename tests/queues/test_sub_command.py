"""`pybroker sub` consumes only what it prints."""

import pytest

from broker import BackgroundBroker
from broker.cli.main import main
from tests.support.waiting import wait_until


@pytest.fixture
def broker():
    with BackgroundBroker(port=0) as broker:
        yield broker


@pytest.fixture
def sub(broker, capfd):
    def sub(*words):
        assert main(["sub", "-h", "127.0.0.1", "-p", broker.addresses[0].rpartition(":")[2], *words]) == 0
        wait_until(lambda: not broker.broker.clients, "the client to leave")
        return [int(line) for line in capfd.readouterr().out.split()]

    return sub


def fill(broker, queue, count):
    for number in range(count):
        broker.publish(f"$queue/{queue}", str(number), qos=1)


@pytest.mark.parametrize(
    ("queue", "words"),
    [
        ("jobs", "-t $share/w/$queue/jobs"),
        ("jobs", "-t $share/w/$queue/jobs -t other -c -i worker"),
        ("jobs", "-t $queue/jobs -i reader"),
        ("bq", "-t $queue/bq -i node-1"),
    ],
)
def test_each_run_continues_where_the_last_one_stopped(broker, sub, queue, words):
    """More runs than `queues.maximum_deliveries`, so jobs that were sent ahead must not count as failed."""
    fill(broker, queue, 200)
    assert sub(*words.split(), "-E") == []
    for number in range(12):
        assert sub(*words.split(), "-C", "1") == [number]
    assert sub(*words.split(), "-C", "188") == list(range(12, 200))


def test_jobs_that_were_not_printed_reach_a_worker_as_new(broker, sub):
    fill(broker, "jobs", 200)
    for _ in range(7):
        assert sub("-t", "$share/w/$queue/jobs", "-E") == []
    assert sub("-t", "$share/w/$queue/jobs", "-C", "1") == [0]

    async def work():
        async with broker.broker.queues.subscribe("worker", "jobs", group="w") as jobs:
            job = await anext(jobs)
            return job.message.payload, job.redelivered

    assert broker.call(work()) == (b"1", 0)


@pytest.mark.parametrize(
    ("words", "qos"),
    [
        ("-t $queue/jobs", 1),
        ("-t $queue/jobs -q 0", 0),
        ("-t $queue/jobs -q 2", 2),
        ("-t $stream/$queue/jobs", 0),
        ("-t site/$queue/jobs", 0),
        ("-t $share/$queue/jobs", 0),
    ],
)
def test_only_a_queue_has_qos_1_by_default(broker, sub, words, qos):
    sub(*words.split(), "-c", "-i", "reader", "-E")
    assert [each.qos for each in broker.list_subscriptions()] == [qos]


def test_group_at_qos_0_is_refused_with_the_remedy(broker, sub, capfd):
    fill(broker, "jobs", 3)
    words = ["-t", "$share/w/$queue/jobs", "-C", "1"]
    port = broker.addresses[0].rpartition(":")[2]
    assert main(["sub", "-h", "127.0.0.1", "-p", port, "-q", "0", *words]) == 1
    assert "QoS 1" in capfd.readouterr().err
    assert sub(*words) == [0]
