"""Nodes with forwards."""

from dataclasses import replace

import pytest

from broker.config import Forward
from tests.app.support import problems as problems_of
from tests.cluster.admin import Admin
from tests.support.ports import free_port
from tests.support.waiting import wait_until


def reload(node, *forwards):
    return node.run(node.broker.reload(replace(node.broker.config, forwards=forwards)))


def unreachable_url():
    return f"http://127.0.0.1:{free_port()}"


@pytest.fixture
def half_reachable(cluster, webhook):
    """The node `a` reaches the forward's webhook, and `b` does not. Both have messages for it."""
    admin = Admin(cluster)
    other = cluster.node(name="b")
    for node, url in ((admin.node, webhook.url), (other, unreachable_url())):
        reload(node, Forward(name="hook", topic="plant/+", to=url))
    publisher = other.connect()
    for number in range(30):
        publisher.publish(f"plant/{number}", str(number), 1)
    wait_until(lambda: webhook.requests and "is failing" in problems_of(other.broker), "both nodes")
    return admin
