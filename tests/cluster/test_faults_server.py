"""A NATS server that is unreachable, unsuitable or away."""

import asyncio
import contextlib
import re
import sys

import pytest

from broker import Broker
from tests.cluster.flood import flood
from tests.support.effort import case
from tests.support.nats import WAIT_SECONDS, find_server
from tests.support.peer import run_async

BUDGET_BYTES = 32 << 20


def assert_refuses_to_start(node, *patterns):
    assert node.process.wait(WAIT_SECONDS) in (1, 2)
    assert "listening on" not in node.log
    for pattern in patterns:
        assert re.search(pattern, node.log.splitlines()[-1]), node.log


@pytest.mark.full
def test_unusable_servers_are_explained(make_cluster):
    down = make_cluster()
    down.server.kill()
    frozen = make_cluster()
    frozen.server.pause()
    locked = make_cluster(nats_config="authorization {token: right}")
    plain = make_cluster()
    cases = [
        (down.daemon(wait=False, join_timeout=3, token="hunter2"), f"127.0.0.1:{down.server.port}"),
        (frozen.daemon(wait=False, join_timeout=6), f"127.0.0.1:{frozen.server.port}"),
        (locked.daemon(wait=False, token="hunter2"), "(?i)authoriz|cluster.token"),
        (plain.daemon(wait=False, join_timeout=6, servers=f"tls://127.0.0.1:{plain.server.port}"), "secure"),
        (make_cluster(jetstream=False).daemon(wait=False), "JetStream"),
        (make_cluster(program=find_server((2, 10))).daemon(wait=False, replicas=3), "replicas"),
        (plain.daemon(wait=False, log_bytes="100GiB"), "log_bytes|storage"),
    ]
    for node, pattern in cases:
        assert_refuses_to_start(node, pattern)
        assert "hunter2" not in node.log
    assert cases[0][0].process.returncode == 1


@pytest.mark.parametrize(
    ("scheme", "greeting"), [("tls", b"INFO {}\r\n"), ("nats", b"INFO {}\r\n"), ("nats", b"HTTP/1.1 400\r\n")]
)
@run_async
async def test_start_can_be_cancelled_at_each_moment_of_an_attempt_to_connect(cluster, scheme, greeting):
    """`cluster.join_timeout` ends the start in the same way."""
    accepted = asyncio.Event()

    def greet(reader, writer):
        writer.write(greeting)
        writer.close()
        accepted.set()

    for turns in range(12):
        async with await asyncio.start_server(greet, "127.0.0.1", 0) as server:
            url = f"{scheme}://127.0.0.1:{server.sockets[0].getsockname()[1]}"
            accepted.clear()
            start = asyncio.create_task(Broker(cluster.config(servers=url, join_timeout=600)).start())
            await accepted.wait()
            for _ in range(turns):
                await asyncio.sleep(0)
            start.cancel()
            await asyncio.wait([start], timeout=WAIT_SECONDS)
            assert start.cancelled(), turns


@pytest.mark.full
def test_replicas_are_refused_on_an_old_server(make_cluster):
    cluster = make_cluster(3, program=find_server(below=(2, 10)))
    assert_refuses_to_start(cluster.daemon(wait=False), r"2\.9\.", r"2\.10")


@pytest.mark.full
def test_different_replicas_are_refused(replicated):
    replicated.node()
    assert_refuses_to_start(replicated.daemon(wait=False, replicas=1), "MQ_", "replicas")


def test_different_log_size_is_refused(cluster):
    cluster.node()
    assert_refuses_to_start(cluster.daemon(wait=False, log_bytes="64MiB"), "MQ_LOG", "log_bytes")


@pytest.mark.full
@pytest.mark.parametrize("change", [{"max_age": 3600 * 10**9}, {"max_msgs": 100}])
def test_stream_that_would_lose_sessions_is_refused(cluster, change):
    cluster.node().stop()
    config = cluster.server.api("STREAM.INFO.MQ_STATE")["config"]
    assert "error" not in cluster.server.api("STREAM.UPDATE.MQ_STATE", **config | change)
    assert_refuses_to_start(cluster.daemon(wait=False), "MQ_STATE", *change)


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
@pytest.mark.parametrize(
    ("fault", "qos", "size", "retain"),
    [
        case("pause", 1, 10_000, False, quick=True),
        case("kill", 1, 10, False, quick=False),
        case("kill", 2, 10_000, False, quick=False),
        case("pause", 0, 10_000, False, quick=False),
        case("kill", 0, 10_000, False, quick=False),
        case("pause", 0, 10, True, quick=False),
        case("kill", 1, 10_000, True, quick=False),
    ],
)
def test_outage_acknowledges_nothing_and_stays_within_the_budget(cluster, fault, qos, size, retain):
    # Unreleased QoS 2 messages fill most of the budget, so the documented reserve applies.
    budget = 4 * BUDGET_BYTES if qos == 2 else BUDGET_BYTES
    node = cluster.daemon({"capacity.maximum_bytes": budget}, lease=60)
    growth, publishers = flood(node, getattr(cluster.server, fault), qos, size, retain)
    assert growth < budget + (budget // 8 if qos == 2 else 0)
    # The PUBREC of a clean session promises nothing beyond the life of its node.
    for publisher in publishers[::2] if qos == 2 else publishers:
        with contextlib.suppress(TimeoutError):
            assert publisher.transport.recv(0.01) == b""
