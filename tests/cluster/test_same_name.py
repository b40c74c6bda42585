"""Nodes without a fixed port or `cluster.name` have the same name."""

import pytest

from broker.errors import BrokerError


def test_nodes_with_the_same_name_cannot_share_a_message_log(cluster, tmp_path):
    cluster.settings["message_log.path"] = tmp_path
    first = cluster.node()
    with pytest.raises(BrokerError, match=r"message_log\.node"):
        cluster.node()
    for node in (first, cluster.node(name="second")):
        node.connect("").publish("t", "x", 1, reason=0)
