"""Measure how the cost of one operation grows from the size N to 10 N, in the front ends beside plain MQTT.

    python -m benchmarks.front_ends [SHAPE...] [--scale 1]

No shape's job grows with N, so the growth should be near 1. The times are the brokers' CPU time for one
operation, in microseconds, measured as in `benchmarks.shapes`. Needs Linux, nats-server and the `test` extra.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple

from websockets.sync.client import ClientConnection, connect

from benchmarks import peers
from benchmarks.cluster import new_cluster
from benchmarks.shapes import PUBLISH, Client, Operation, Site, repeat
from benchmarks.tables import markdown, short
from broker.packet.packets import Publish
from tests.cluster.harness import DaemonNode

MAX_OPERATIONS = 2000


class Installation:
    """Starts brokers with default settings, and ends them when *stack* closes."""

    def __init__(self, stack: ExitStack) -> None:
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=peers.CACHE)))
        self.nodes: list[DaemonNode] = []
        self._stack = stack
        self._cluster = stack.enter_context(new_cluster())

    def start(self, settings: str = "") -> Site:
        file = self.folder / f"{len(self.nodes)}.toml"
        file.write_text(f'store.path = "{file.stem}.db"\n{settings}')
        listeners = ("--listen=tcp://127.0.0.1:0", "--listen=ws://127.0.0.1:0")
        return self._add(self._cluster.serve(f"--config={file}", *listeners).wait_ready())

    def start_cluster(self) -> list[Site]:
        return [self._add(node) for node in self._cluster.start_daemons(2)]

    def _add(self, node: DaemonNode) -> Site:
        self.nodes.append(node)
        return Site(node.port(), self._stack)

    def open_websocket(self, path: str) -> ClientConnection:
        url = f"ws://127.0.0.1:{self.nodes[0].port('ws')}{path}"
        return self._stack.enter_context(connect(url, proxy=None))


def relay(writer: Client, reader: Client, topic: str, qos: int = 1) -> Operation:
    """The *topic* may have a field for the operation's number."""

    def operate(number: int) -> None:
        writer.publish(topic.format(number), qos)
        reader.expect(PUBLISH)

    return operate


def subscriber(site: Site, topic_filter: str, name: str = "reader") -> Client:
    client = site.connect(name)
    client.subscribe(topic_filter)
    return client


def job_beside_queues(installation: Installation, size: int) -> Operation:
    site = installation.start()
    writer = site.connect("writer")
    for number in range(size):
        writer.publish(f"$queue/other-{number}", 1)
    return relay(writer, subscriber(site, "$share/workers/$queue/jobs"), "$queue/jobs")


def job_beside_consumers(installation: Installation, size: int) -> Operation:
    site = installation.start()
    site.leave_sessions(size, "$queue/jobs")
    return relay(site.connect("writer"), subscriber(site, "$queue/jobs"), "$queue/jobs")


def job_beside_workers(installation: Installation, size: int) -> Operation:
    site = installation.start()
    site.leave_sessions(size, "$share/workers/$queue/jobs")
    return relay(site.connect("writer"), subscriber(site, "$share/workers/$queue/jobs"), "$queue/jobs")


def receive(websocket: ClientConnection, key: str, value: str | None = None) -> Any:
    """Return the next message that has this key, with this value if one is given."""
    while True:
        message = json.loads(websocket.recv(60))
        if key in message and value in (None, message[key]) and message.get("type") != "ping":
            return message


def follow_stream(installation: Installation, name: str) -> ClientConnection:
    websocket = installation.open_websocket("/cable")
    receive(websocket, "type", "welcome")
    identifier = json.dumps({"channel": "$pubsub", "stream_name": name})
    websocket.send(json.dumps({"command": "subscribe", "identifier": identifier}))
    receive(websocket, "type", "confirm_subscription")
    return websocket


def cable_message(installation: Installation, size: int) -> Operation:
    writer = installation.start("cable.enabled = true").connect("writer")
    readers = [follow_stream(installation, f"chat/{number}") for number in range(size)]

    def operate(number: int) -> None:
        writer.send(Publish(f"chat/{number % size}", b"{}"))
        receive(readers[number % size], "message")

    return operate


def cable_visit(installation: Installation, size: int) -> Operation:
    installation.start("cable.enabled = true")
    for _ in range(size):
        follow_stream(installation, "news")
    return lambda number: follow_stream(installation, "news").close()


def ask(websocket: ClientConnection, **request: object) -> Any:
    websocket.send(json.dumps({"id": 1, **request}))
    return receive(websocket, "replyTo")


def channel_visit(installation: Installation, size: int) -> Operation:
    installation.start("channels.enabled = true")
    for _ in range(size):
        ask(installation.open_websocket("/channels"), type="register", role="other")
    printer = installation.open_websocket("/channels")
    ask(printer, type="register", role="printer")

    def operate(number: int) -> None:
        with installation.open_websocket("/channels") as app:
            ask(app, type="register", role="app")
            [target] = ask(app, type="list_by_role", role="printer")["ids"]
            channel = ask(app, type="open", targetId=target)["channelId"]
            ask(app, type="message", channelId=channel, payload=number)
        receive(printer, "type", "channel_closed_notification")

    return operate


def bridge_settings(port: int, rules: int) -> str:
    bridge = f'[[bridges]]\nname = "cloud"\naddress = "tcp://127.0.0.1:{port}"\nclient_id = "plant"\n'
    rule = '[[bridges.topics]]\nfilter = "site{}/#"\ndirection = "out"\n'
    return bridge + "".join(map(rule.format, reversed(range(rules))))


def bridge_rules(installation: Installation, size: int) -> Operation:
    cloud = installation.start()
    site = installation.start(bridge_settings(cloud.port, size))
    return relay(site.connect("writer"), subscriber(cloud, "#"), "site0/{}")


def bridge_outage(installation: Installation, size: int) -> Operation:
    writer = installation.start(bridge_settings(peers.free_port(), 1)).connect("writer")
    for number in range(size):
        writer.publish(f"site0/{number}", 1)
    return lambda number: writer.publish(f"site0/{number}", 1)


def forwards(installation: Installation, size: int) -> Operation:
    forward = '[[forwards]]\nname = "f{0}"\ntopic = "site{0}/#"\nto = "sqlite:///rows.db"\ntable = "t{0}"\n'
    writer = installation.start("".join(map(forward.format, range(size)))).connect("writer")
    return lambda number: writer.publish(f"site0/{number}", 1)


def cluster_message(installation: Installation, size: int) -> Operation:
    first, second = installation.start_cluster()
    second.leave_sessions(size, "t/#")
    return relay(first.connect("writer"), subscriber(second, "t/#"), "t/{}", qos=0)


def cluster_visit(installation: Installation, size: int) -> Operation:
    sites = installation.start_cluster()
    sites[0].leave_sessions(size, "commands/#")

    def operate(number: int) -> None:
        client = Client(sites[number % 2].port, f"visitor-{number % 10}", clean=False)
        client.subscribe(f"visits/{number % 10}")
        client.leave()

    return operate


class Shape(NamedTuple):
    title: str
    size: int  # N
    prepare: Callable[[Installation, int], Operation]


SHAPES = {
    "queues": Shape("A job, N other queues", 300, job_beside_queues),
    "consumers": Shape("A job, N absent consumers", 100, job_beside_consumers),
    "workers": Shape("A job, N absent workers", 100, job_beside_workers),
    "cable": Shape("A cable message, N streams", 50, cable_message),
    "cable-visit": Shape("A visit to a stream with N readers", 50, cable_visit),
    "channel": Shape("A visit that opens a channel, N others", 50, channel_visit),
    "bridge": Shape("New topics over a bridge with N rules", 30, bridge_rules),
    "outage": Shape("A message for a bridge that is N behind", 1000, bridge_outage),
    "forwards": Shape("New topics for one of N forwards", 20, forwards),
    "cluster": Shape("QoS 0 between nodes, N absent", 100, cluster_message),
    "cluster-visit": Shape("A session moves between nodes, N others", 100, cluster_visit),
}


def measure(shape: Shape, size: int) -> float:
    peers.CACHE.mkdir(exist_ok=True)
    with ExitStack() as stack:
        installation = Installation(stack)
        operate = shape.prepare(installation, size)
        return repeat(operate, [node.process.pid for node in installation.nodes], MAX_OPERATIONS)[0]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("shapes", nargs="*", metavar="SHAPE", help=f"any of {', '.join(SHAPES)}")
    parser.add_argument("--scale", type=float, default=1.0, help="multiplies N")
    options = parser.parse_args()
    if unknown := set(options.shapes) - set(SHAPES):
        parser.error(f"unknown shape: {', '.join(sorted(unknown))}")
    rows = []
    for shape in (SHAPES[name] for name in options.shapes or SHAPES):
        size = max(1, round(shape.size * options.scale))
        small, large = measure(shape, size), measure(shape, 10 * size)
        rows.append([shape.title, f"{size:,}", f"{short(small)} → {short(large)}", short(large / small)])
        print("#", *rows[-1], sep="  ", file=sys.stderr, flush=True)
    print(markdown(["Shape", "N", "CPU time", "Growth"], rows))


if __name__ == "__main__":
    main()
