"""Messages whose shared subscriptions do not fit into one NATS write."""

import pytest

from tests.cluster.harness import KEPT


@pytest.mark.parametrize(
    ("groups", "name_bytes", "payload_bytes", "served"),
    [(18, 6000, 1, 18), (40, 100, 61_000, 40), (2, 60_000, 10_000, 0)],
    ids=["long names", "large message", "no room for one name"],
)
def test_groups_do_not_make_a_publish_fail(make_cluster, groups, name_bytes, payload_bytes, served):
    cluster = make_cluster(nats_config="max_payload: 65536")
    node = cluster.node()
    greedy, member, plain = map(node.connect, ["greedy", "member", "plain"])
    for number in range(groups):
        greedy.subscribe(f"$share/{number:0{name_bytes}}/t")
    member.subscribe("$share/workers/t")
    plain.subscribe("t")
    publisher = cluster.node().connect("publisher", **KEPT)
    for qos in (1, 2, 0):
        payload = bytes([qos]) * payload_bytes
        publisher.publish("t", payload, qos, reason=0)
        for client in [member, plain] + [greedy] * served:
            client.expect("PUBLISH", payload=payload)
    for client in (greedy, member, plain):
        client.expect_nothing()
