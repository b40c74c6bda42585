"""Four worker processes, with jobs of mixed length, a poison job, and kills of workers and brokers."""

import asyncio
import os
import random
import subprocess
import sys
import time
from collections import defaultdict
from contextlib import ExitStack
from pathlib import Path

import pytest

from broker import RemoteQueues
from tests.cluster.conftest import cluster, make_cluster  # noqa: F401
from tests.cluster.harness import DaemonNode
from tests.support.ports import free_port
from tests.support.process import ROOT
from tests.support.waiting import wait_until

LENGTHS = [0, 0, 0, 0.01, 0.05, 0.3]
TIMEOUT_SECONDS = 240


class Pool:
    """Keeps four workers running, and remembers which have ended."""

    def __init__(self, record, addresses):
        self.record = record
        self.record.touch()
        self.addresses = addresses
        self.ended = set()
        self.workers = [self._start(number) for number in range(4)]

    def _start(self, number):
        addresses = self.addresses[:: 1 if number % 2 else -1]
        command = [sys.executable, Path(__file__).with_name("worker.py"), self.record, *addresses]
        return subprocess.Popen(command, env=os.environ | {"PYTHONPATH": str(ROOT)})

    def events(self):
        """Return the process ID and the time of each job's starts and ends."""
        for number, worker in enumerate(self.workers):
            if worker.poll() is not None:
                self.ended.add(worker.pid)
                self.workers[number] = self._start(number)
        events = {"start": defaultdict(list), "end": defaultdict(list)}
        for line in self.record.read_text().split("\n")[:-1]:
            kind, name, process_id, moment = line.split()
            events[kind][name].append((int(process_id), float(moment)))
        return events

    def close(self):
        for worker in self.workers:
            worker.kill()
            worker.wait()


async def publish(addresses, payloads):
    async with RemoteQueues(addresses) as queues:
        await asyncio.gather(*(queues.publish("shop", "jobs", payload) for payload in payloads))


async def read_dead_letters(addresses, pool):
    """Keep the pool running until there is a dead letter. Return it and the one that follows."""
    async with RemoteQueues(addresses) as queues, queues.subscribe("check", "jobs.dead") as session:
        first = asyncio.ensure_future(anext(session))
        while not (await asyncio.wait([first], timeout=0.05))[0]:
            pool.events()
        await queues.publish("check", "jobs.dead", "no other")
        return [first.result().message.payload, (await anext(session)).message.payload]


def run_pool(tmp_path, nodes, count, rounds):
    generator = random.Random(1)
    addresses = [node.url() for node in nodes]
    names = [f"job{number}" for number in range(count)]
    payloads = [f"{name} {generator.choice(LENGTHS)}" for name in names]
    payloads.insert(3, "poison 0")
    asyncio.run(publish(addresses, payloads))
    broker_kills = []
    with ExitStack() as cleanup:
        pool = Pool(tmp_path / "record", addresses)
        cleanup.callback(pool.close)
        for step in range(1, 2 * rounds + 1):
            wanted = count * step // (2 * rounds + 1)
            wait_until(lambda wanted=wanted: len(pool.events()["end"]) >= wanted, "progress", TIMEOUT_SECONDS)
            if step % 2:
                generator.choice(pool.workers).kill()
            else:
                node = nodes[step // 2 % len(nodes)]
                node.kill()
                broker_kills.append(time.time())
                node.start()
        wait_until(lambda: len(pool.events()["end"]) == count, "every job", TIMEOUT_SECONDS)
        assert asyncio.run(read_dead_letters(addresses, pool)) == [b"poison 0", b"no other"]
        events = pool.events()
    assert len({process_id for name in names for process_id, _ in events["end"][name]}) >= 4
    for name in names:
        starts = events["start"][name]
        for (process_id, _), (_, repeated_at) in zip(starts, starts[1:], strict=False):  # noqa: RUF007
            finished_at = [moment for each, moment in events["end"][name] if each == process_id]
            was_recent = any(
                max(finished_at or [kill]) > kill - 5 and kill < repeated_at for kill in broker_kills
            )
            assert process_id in pool.ended or was_recent, f"{name} was repeated without a cause"


@pytest.mark.long
@pytest.mark.parametrize(("count", "rounds"), [(120, 1), pytest.param(2000, 6, marks=pytest.mark.full)])
def test_worker_pool_on_one_broker(tmp_path, count, rounds):
    flags = [f"--listen=tcp://127.0.0.1:{free_port()}", f"--set=store.path={tmp_path / 'broker.db'}"]
    node = DaemonNode(None, flags, tmp_path / "broker.log")
    try:
        run_pool(tmp_path, [node], count, rounds)
    finally:
        node.kill()


@pytest.mark.long
@pytest.mark.parametrize(("count", "rounds"), [(120, 1), pytest.param(1000, 3, marks=pytest.mark.full)])
def test_worker_pool_on_two_nodes(tmp_path, cluster, count, rounds):  # noqa: F811
    nodes = [cluster.daemon(listen=[f"tcp://127.0.0.1:{free_port()}"], wait=False) for _ in range(2)]
    run_pool(tmp_path, nodes, count, rounds)
