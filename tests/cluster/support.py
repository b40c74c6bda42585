"""Clients and checks that several of the cluster's tests use."""

import json

from tests.conformance import wire
from tests.queues.helpers import take
from tests.support.nats import WAIT_SECONDS
from tests.support.waiting import wait_until

# The permissions that the guide names.
ACCOUNT = """
accounts {MQ {jetstream {max_file: 10GB}, users: [{user: ann, password: x, permissions {
  publish: ["mq.>", "$JS.API.>", "$JS.SNAPSHOT.>", "_INBOX.>"], subscribe: ["mq.>", "_INBOX.>"]
}}]}}
no_auth_user: ann
"""


def kill_leaders(cluster):
    """Make a server that was only given a copy the leader of each stream."""
    for name in ("MQ_LOG", "MQ_SHARED", "MQ_STATE", "MQ_STREAMS"):
        leader = cluster.leader(name)
        cluster.server.api(f"STREAM.LEADER.STEPDOWN.{name}")
        wait_until(lambda: cluster.leader(name) is not leader)  # noqa: B023
    cluster.servers[-1].kill()
    for name in ("MQ_LOG", "MQ_SHARED", "MQ_STATE", "MQ_STREAMS"):
        cluster.leader(name)


def watch(node, topic_filter, client_id="watcher"):
    client = node.connect(client_id)
    client.subscribe(topic_filter, qos=1)
    client.auto_ack = True
    return client


def receive(client):
    return client.expect("PUBLISH", timeout=WAIT_SECONDS).payload


def watch_for_death(node, observer):
    """Return a client on *observer* that gets one message when *node* is declared dead."""
    node.connect("canary", will=wire.will("death", b"dead", qos=1))
    return watch(observer, "death")


def lose(daemon, observer, meanwhile=lambda: None):
    """Kill a daemon, and end its lease at once. Return when its sessions have been adopted."""
    members = observer.broker._core.cluster.members
    node_id = daemon.wait_for_log(r"has joined the cluster through \S+ as (\w+)")[1]
    wait_until(lambda: members.is_live(node_id))
    daemon.kill()
    meanwhile()
    while members.is_live(node_id):
        observer.run(members._declare_dead(node_id, members._peers[node_id]))
    wait_until(lambda: not members.is_known(node_id), "the adoption")


def gauge(node, name):
    return node.broker._core.cluster.gauges()[f"cluster/{name}"]


def problems(node):
    """Return the list of problems as one text. The node needs `http.listen`."""
    return "\n".join(each["text"] for each in json.loads(node.get("/api/v1/status")[1])["problems"])


def wait_rejoined(node):
    wait_until(lambda: gauge(node, "fences") and gauge(node, "state") == "ready", "the node to rejoin")


async def replay(node, topic_name, count, start="oldest"):
    async with node.broker.streams.subscribe(topic_name, start=start) as records:
        return await take(records, count)
