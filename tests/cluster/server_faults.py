"""Seeded faults of three NATS servers, during which persistent subscribers move between three nodes.

    python -m tests.cluster.server_faults links --seeds 20

links     places the leaders of the streams, and stalls the link between one pair of servers
restarts  kills or pauses one server after the other, and waits only for the health checks in between

No message may be lost or reordered, and none may come twice at QoS 2. A seed does not repeat the timing.
"""

import argparse
import http.client
import random
import sys
import tempfile
import time
from collections import Counter
from contextlib import closing, suppress
from pathlib import Path
from unittest.mock import patch

from tests.cluster import traffic
from tests.cluster.harness import Cluster
from tests.support.nats import VERSIONS, find_server
from tests.support.waiting import wait_until

STALL_SECONDS = 12  # a server misses its leader after 4 to 9 s
RESTART_INTERVAL_SECONDS = 13
MOVING_SUBSCRIBERS = 6


class Scene:
    """Three nodes under a light load. If *is_pinned*, each node knows only the server with its number."""

    def __init__(self, cluster, is_pinned):
        self.cluster = cluster
        cluster.cleanup.enter_context(patch.dict(traffic.MESSAGES_PER_SECOND, {1: 5, 2: 5}))
        cluster.settings["http.listen"] = "127.0.0.1:0"
        self.nodes = [
            cluster.daemon({"cluster.servers": server.url} if is_pinned else {}) for server in cluster.servers
        ]
        first = self.nodes[0]
        movers = [traffic.Subscriber(f"mover-{n}", first, [2]) for n in range(MOVING_SUBSCRIBERS - 2)]
        self.members = [traffic.Subscriber(f"member-{n}", first, [2], "$share/group/") for n in range(3)]
        self.load = traffic.Traffic(first, first)
        self.load.subscribers += movers
        self.load.clients += movers + self.members

    def wait_until_healthy(self):
        wait_until(lambda: all(map(is_healthy, self.cluster.servers)), "healthy servers", interval=0.2)
        wait_until(lambda: all(one.get("/ready")[0] == 200 for one in self.nodes), "the nodes", interval=0.2)

    def move_subscribers(self, choices, nodes, seconds):
        """Send each subscriber to one of *nodes*, one after the other within that time."""
        subscribers = self.load.subscribers + self.members
        for subscriber in choices.sample(subscribers, len(subscribers)):
            self.load.move([subscriber], choices.choice(nodes), wait=False)
            time.sleep(seconds / len(subscribers))

    def verify(self):
        self.wait_until_healthy()
        self.load.verify()
        shares = {member.name: member.numbers[2] for member in self.members}
        sent = self.load.publishers[1].sent
        self.load.wait(lambda: len(set().union(*shares.values())) == sent, "the shared messages")
        for name, numbers in shares.items():
            repeated = [number for number, count in Counter(numbers).items() if count > 1]
            assert not repeated, f"{name}: repeated: {repeated[:20]}"
        for publisher in self.load.publishers:
            publisher.limit = sys.maxsize


def is_healthy(server):
    port = int(server.wait_for_log(r"http monitor on 127.0.0.1:(\d+)")[1])
    with suppress(OSError), closing(http.client.HTTPConnection("127.0.0.1", port, timeout=5)) as connection:
        connection.request("GET", "/healthz")
        return connection.getresponse().status == 200
    return False


def stall_link(scene, seed):
    """The link between `near` and `far` stalls. With an even seed, `far` loses only the log's leader."""
    choices = random.Random(seed)
    cluster = scene.cluster
    near, middle, far = choices.sample(range(3), 3)
    leaders = {"MQ_LOG": near, "MQ_STATE": middle, "MQ_SHARED": middle}
    if seed % 2:
        leaders = {stream: choices.randrange(3) for stream in leaders}
    for stream, number in leaders.items():
        cluster.place_leader(stream, cluster.servers[number])
    scene.load.move(scene.load.clients, scene.nodes[choices.choice([near, middle]) if seed % 2 else middle])
    with cluster.stalled_link(near, far):
        time.sleep(2)
        scene.move_subscribers(choices, [scene.nodes[far]], STALL_SECONDS - 2)
    return f"stalled the link between {near} and {far}, with the leaders {leaders}"


def restart_server(scene, seed):
    choices = random.Random(seed)
    server = choices.choice(scene.cluster.servers)
    begin, end = choices.choice([(server.kill, server.start), (server.pause, server.resume)])
    seconds = choices.uniform(1, 8)
    begin()
    scene.move_subscribers(choices, scene.nodes, seconds)
    end()
    scene.move_subscribers(choices, scene.nodes, RESTART_INTERVAL_SECONDS - 2 - seconds)
    return f"{begin.__name__} of {server.name} for {seconds:.0f} s"


FAULTS = {"links": stall_link, "restarts": restart_server}


def run(folder, program, kind, seeds):
    """Raise AssertionError at the first seed that breaks a promise."""
    has_links = kind == "links"
    with Cluster(folder, 3, program=program, has_monitoring=True, has_links=has_links) as cluster:
        scene = Scene(cluster, is_pinned=has_links)
        for seed in seeds:
            print(f"seed {seed}: {FAULTS[kind](scene, seed)}", flush=True)
            scene.verify()
        cluster.check_logs()
        messages = sum(publisher.acknowledged for publisher in scene.load.publishers)
        print(f"{len(seeds)} faults amid {messages} messages: no loss and no QoS 2 repeat", flush=True)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("kind", choices=FAULTS)
    parser.add_argument("--nats", metavar="PROGRAM", help="a nats-server of version 2.11 or later")
    parser.add_argument("--seeds", type=int, default=20, help="how many faults")
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    args = parser.parse_args()
    logs = Path(tempfile.mkdtemp(prefix="server-faults-"))
    print(f"the logs are in {logs}", flush=True)
    program = args.nats or find_server(*VERSIONS["newest"])
    run(logs, program, args.kind, range(args.first, args.first + args.seeds))
