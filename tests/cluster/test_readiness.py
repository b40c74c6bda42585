"""`/ready` when a node can renew its lease, but cannot write to another stream."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.waiting import wait_until


@pytest.mark.full
@pytest.mark.parametrize("stream", ["MQ_LOG", "MQ_STATE"])
def test_node_is_not_ready_while_a_stream_refuses_writes(cluster, stream):
    node = cluster.node({"http.listen": "127.0.0.1:0"})
    config = cluster.server.api(f"STREAM.INFO.{stream}")["config"]
    assert "config" in cluster.server.api(f"STREAM.UPDATE.{stream}", **config | {"max_msg_size": 1})
    with ThreadPoolExecutor() as pool:
        published = pool.submit(lambda: node.connect().publish("t", "x", 1, reason=0))
        wait_until(lambda: node.get("/ready")[0] == 503)
        assert "message size exceeds" in node.get("/ready")[1]
        cluster.server.api(f"STREAM.UPDATE.{stream}", **config)
        published.result()
    wait_until(lambda: node.get("/ready")[0] == 200)
