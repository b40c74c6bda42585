"""The message logs of a cluster's nodes become one table."""

from spark import ship
from tests.cluster.conftest import cluster, make_cluster  # noqa: F401
from tests.cluster.harness import KEPT
from tests.spark.ingesting import Ingest, bronze


def test_each_message_of_every_node_is_ingested_once(cluster, spark, tmp_path, capsys, monkeypatch):  # noqa: F811
    job = Ingest(spark, tmp_path, capsys)
    own_disk = tmp_path / "own"
    nodes = []
    # Default names come from host names, which may be long and have characters that a segment's name cannot.
    for host in ("plant.example:1", "pod-" * 15 + "a", "pod-" * 15 + "b"):
        with monkeypatch.context() as patch:
            patch.setattr("socket.gethostname", lambda host=host: host)
            nodes.append(cluster.node({"message_log.path": job.log}))
    nodes.append(cluster.node({"message_log.path": own_disk}, name="edge-1"))
    subscribers = [node.connect(f"reader-{number}") for number, node in enumerate(nodes)]
    for subscriber in subscribers:
        subscriber.subscribe("t")
    sent = []
    for number, node in enumerate(nodes):
        publisher = node.connect(f"writer-{number}", **KEPT)
        for qos in (0, 1, 2):
            sent.append(b"%d/%d" % (number, qos))
            publisher.publish("t", sent[-1], qos, retain=qos == 1)
            for subscriber in subscribers:
                subscriber.expect("PUBLISH", payload=sent[-1])
    for node in nodes:
        node.stop()

    assert job.run() == 0
    assert ship.main(["--log", str(own_disk), "--to", str(job.log), "--once"]) == 0  # a node that comes late
    assert job.run() == 0
    rows = bronze(spark, job.out, "messages").select("payload", "client_id", "node").collect()
    assert sorted(bytes(row.payload) for row in rows) == sent
    node_of = {row.client_id: row.node for row in rows}
    assert len(set(node_of.values())) == 4
    assert node_of["writer-0"].startswith("plant") and node_of["writer-3"] == "edge-1"
