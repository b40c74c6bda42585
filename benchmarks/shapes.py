"""Measure unusual shapes of traffic beside mosquitto, each at the sizes N and 10 N.

    python -m benchmarks.shapes [SHAPE...] [--release FOLDER] [--scale 1]

Each broker starts afresh for each size. pybroker has its defaults, and mosquitto has persistence and
unlimited queues. A shape prepares the broker, and then repeats one operation, each after the previous one has
been answered. The table has the broker's CPU time for one operation, in microseconds. A session is *absent*
if it is persistent and offline. Needs Linux and mosquitto.
"""

from __future__ import annotations

import argparse
import itertools
import socket
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from benchmarks import peers
from benchmarks.mqttload import compare
from benchmarks.tables import RELEASE, SOURCE, markdown, short
from broker import Version
from broker.packet.codec import encode
from broker.packet.packets import (
    Connect,
    Disconnect,
    Packet,
    Pingreq,
    Publish,
    Subscribe,
    SubscribeRequest,
    Unsubscribe,
    Will,
)

CONNACK, PUBLISH, PUBACK, SUBACK, UNSUBACK, PINGRESP = 2, 3, 4, 9, 11, 13
PAYLOAD = bytes(80)
WARM_UP_OPERATIONS = 20
MEASURE_SECONDS = 2.0
MAX_OPERATIONS = 5000
OWN_TOPICS = "pattern readwrite dev/%c/#\n"

Operation = Callable[[int], object]


class Client:
    """A blocking MQTT 3.1.1 client that acknowledges what it receives."""

    def __init__(self, port: int, name: str, *, clean: bool = True, will: Will | None = None) -> None:
        self._socket = socket.create_connection(("127.0.0.1", port), timeout=60)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._input = self._socket.makefile("rb")
        self.send(Connect(name, Version.MQTT_3_1_1, clean_start=clean, will=will))
        if self.expect(CONNACK)[1]:
            sys.exit(f"the broker has refused {name}")

    def send(self, *packets: Packet) -> None:
        self._socket.sendall(b"".join(encode(packet, Version.MQTT_3_1_1) for packet in packets))

    def expect(self, kind: int) -> bytes:
        """Read up to a packet of this type, and return its body."""
        while True:
            first_byte = self._input.read(1)[0]
            length = 0
            for shift in itertools.count(0, 7):
                digit = self._input.read(1)[0]
                length |= (digit & 0x7F) << shift
                if digit < 0x80:
                    break
            body = self._input.read(length)
            if first_byte >> 4 == PUBLISH and first_byte & 2:
                topic_end = 2 + int.from_bytes(body[:2])
                self._socket.sendall(b"\x40\x02" + body[topic_end : topic_end + 2])
            if first_byte >> 4 == kind:
                return body

    def subscribe(self, *topic_filters: str, qos: int = 1) -> None:
        self.send(Subscribe(1, [SubscribeRequest(each, qos) for each in topic_filters]))
        self.expect(SUBACK)

    def publish(self, topic_name: str, qos: int, *, retain: bool = False) -> None:
        self.send(Publish(topic_name, PAYLOAD, qos, retain, packet_id=qos))
        if qos:
            self.expect(PUBACK)

    def ping(self) -> None:
        self.send(Pingreq())
        self.expect(PINGRESP)

    def leave(self) -> None:
        self.send(Disconnect())
        self._input.read()
        self.close()

    def close(self) -> None:
        self._input.close()
        self._socket.close()


class Site:
    """Connects clients to one broker."""

    def __init__(self, port: int, stack: ExitStack) -> None:
        self.port = port
        self._stack = stack

    def connect(self, name: str) -> Client:
        client = Client(self.port, name)
        self._stack.callback(client.close)
        return client

    def leave_sessions(self, count: int, *topic_filters: str, qos: int = 1) -> None:
        for number in range(count):
            client = Client(self.port, f"absent-{number}", clean=False)
            client.subscribe(*topic_filters, qos=qos)
            client.leave()


def beside_absent(
    site: Site,
    size: int,
    *,
    filters: tuple[str, ...] = ("#",),
    topic: str = "t/1",
    qos: int = 0,
    absent_qos: int = 1,
    retain: bool = False,
) -> Operation:
    """Publish to one connected subscriber. The *topic* may have a field for the operation's number."""
    site.leave_sessions(size, *filters, qos=absent_qos)
    reader, writer = site.connect("reader"), site.connect("writer")
    reader.subscribe(filters[0])

    def operate(number: int) -> None:
        writer.publish(topic.format(number), qos, retain=retain)
        if not filters[0].startswith("$share/"):
            reader.expect(PUBLISH)
        elif number % 10 == 0:  # mosquitto also gives the absent members their turn
            reader.ping()

    return operate


def search_retained(site: Site, size: int) -> Operation:
    client = site.connect("client")
    client.send(*(Publish(f"site/dev{n // 5}/s{n % 5}", b"1", retain=True) for n in range(size)))
    client.publish("site/last/cmd", 1, retain=True)  # its arrival shows that the search has ended

    def operate(number: int) -> None:
        client.send(Subscribe(1, [SubscribeRequest("site/+/cmd")]))
        client.expect(PUBLISH)
        client.send(Unsubscribe(1, ["site/+/cmd"]))
        client.expect(UNSUBACK)

    return operate


def hide_topics(site: Site, size: int, *, topics: int = 8, reconnects: bool = False) -> Operation:
    """All devices subscribe to `dev/#`, and may read only their own *topics*. With 0, each topic is new."""

    def connect(number: int) -> Client:
        device = site.connect(f"device-{number}")
        device.subscribe("dev/#", qos=0)
        return device

    devices = [connect(number) for number in range(size)]

    def operate(number: int) -> None:
        turn, index = divmod(number, size)
        if reconnects and number % 100 == 99:
            devices[index].leave()
            devices[index] = connect(index)
        devices[index].publish(f"dev/device-{index}/{turn % topics if topics else turn}", 0)
        devices[index].expect(PUBLISH)

    for number in range(size * topics):
        operate(number)
    return operate


def queue_for_absent(site: Site, size: int, *, backlog: int = 0) -> Operation:
    site.leave_sessions(size, "#")
    writer = site.connect("writer")
    for _ in range(backlog):
        writer.publish("t/1", 1)
    return lambda number: writer.publish("t/1", 1)


def visit_with_will(site: Site, size: int) -> Operation:
    for number in range(size):
        site.connect(f"other-{number}")

    def operate(number: int) -> None:
        client = Client(site.port, f"visitor-{number}", will=Will(f"status/{number}", b"offline", 1))
        client.publish("t/1", 0)
        client.leave()

    return operate


def take_over(site: Site, size: int) -> Operation:
    clients = [Client(site.port, f"device-{number}", clean=False) for number in range(size)]

    def operate(number: int) -> None:
        earlier = clients[number % size]
        clients[number % size] = Client(site.port, f"device-{number % size}", clean=False)
        earlier.close()

    return operate


@dataclass(frozen=True)
class Shape:
    title: str
    size: int  # N
    prepare: Callable[[Site, int], Operation]
    max_operations: int = MAX_OPERATIONS
    acl: str = ""  # the text of an ACL file


SHAPES = {
    "qos-0": Shape("QoS 0, N absent", 300, beside_absent),
    "qos-0-filter": Shape("QoS 1, N absent at QoS 0", 300, partial(beside_absent, qos=1, absent_qos=0)),
    "retained": Shape("Retained QoS 0, N absent", 300, partial(beside_absent, retain=True)),
    "group": Shape(
        "A group with N absent members", 300, partial(beside_absent, filters=("$share/g/t/#",), qos=1)
    ),
    "new-topics": Shape(
        "New topics, N absent with three filters",
        20,
        partial(beside_absent, filters=("o/#", "o/+/new", "#"), topic="o/{}/new"),
    ),
    "search": Shape("`site/+/x` against N retained", 5000, search_retained),
    "hidden": Shape("N read `dev/#` under an ACL", 30, hide_topics, acl=OWN_TOPICS),
    "hidden-churn": Shape(
        "The same, and one reconnects after 100 messages",
        30,
        partial(hide_topics, reconnects=True),
        acl=OWN_TOPICS,
    ),
    "hidden-new": Shape("The same, with new topics", 30, partial(hide_topics, topics=0), acl=OWN_TOPICS),
    "queued": Shape("QoS 1 queued for N absent", 200, queue_for_absent, 200),
    "backlogs": Shape("QoS 1 for N long backlogs", 20, partial(queue_for_absent, backlog=750), 250),
    "will": Shape("A visit with a will, N others", 80, visit_with_will, 2000),
    "takeover": Shape("A takeover, N sessions", 80, take_over, 400),
}


def written_bytes(pid: int) -> int:
    fields = dict(line.split(": ") for line in Path(f"/proc/{pid}/io").read_text().splitlines())
    return int(fields["wchar"])


def repeat(operate: Operation, pids: list[int], max_operations: int) -> tuple[float, float]:
    """Return the CPU time in microseconds and the bytes that these processes write, for one operation."""
    for number in range(WARM_UP_OPERATIONS):
        operate(number)
    cpu_before, bytes_before = compare.cpu_seconds(pids), sum(map(written_bytes, pids))
    deadline = time.monotonic() + MEASURE_SECONDS
    count = 0
    while count < max_operations and time.monotonic() < deadline:
        operate(WARM_UP_OPERATIONS + count)
        count += 1
    cpu_seconds = compare.cpu_seconds(pids) - cpu_before
    return cpu_seconds * 1e6 / count, (sum(map(written_bytes, pids)) - bytes_before) / count


def with_acl(daemon: peers.Daemon, text: str) -> peers.Daemon:
    path = peers.CACHE / "shape.acl"
    path.write_text(text)
    if daemon.settings:
        return replace(daemon, settings=f"{daemon.settings}\nacl_file {path}")
    return replace(daemon, env=daemon.env | {"PYBROKER_ACL_FILE": str(path)})


def measure(daemon: peers.Daemon, shape: Shape, size: int) -> tuple[float, float]:
    if shape.acl:
        daemon = with_acl(daemon, shape.acl)
    broker = compare.Broker(
        daemon.title, daemon.command, daemon.settings, -1, str(peers.CACHE), True, daemon.env
    )
    port = peers.free_port()
    broker.start(port, port)
    with ExitStack() as stack:
        stack.callback(broker.stop)
        return repeat(shape.prepare(Site(port, stack), size), [broker.proc.pid], shape.max_operations)


def choose_daemons(release: Path | None) -> list[peers.Daemon]:
    mosquitto = peers.mosquitto()[0]
    settings = f"{mosquitto.settings}\npersistence true\npersistence_location {{dir}}/"
    own = peers.from_source(SOURCE)
    daemons = [replace(mosquitto, settings=settings), own]
    if release is not None:
        peers.check_source_tree(release)
        daemons.append(replace(own, title=RELEASE, env=own.env | {"PYTHONPATH": str(release.resolve())}))
    return daemons


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument(
        "shapes", nargs="*", metavar="SHAPE", help=f"any of {', '.join(SHAPES)} (default: all)"
    )
    parser.add_argument("--release", type=Path, metavar="FOLDER", help="add the source of an earlier release")
    parser.add_argument("--scale", type=float, default=1.0, help="multiplies N")
    options = parser.parse_args()
    if unknown := set(options.shapes) - set(SHAPES):
        parser.error(f"unknown shape: {', '.join(sorted(unknown))}")
    daemons = choose_daemons(options.release)
    rows = []
    for shape in (SHAPES[name] for name in options.shapes or SHAPES):
        size = max(1, round(shape.size * options.scale))
        results = [[measure(daemon, shape, each) for each in (size, 10 * size)] for daemon in daemons]
        times = [f"{short(small[0])} → {short(large[0])}" for small, large in results]
        (mosquitto_time, _), (own_time, own_bytes) = results[0][1], results[1][1]
        rows.append(
            [shape.title, f"{size:,}", *times, short(own_time / mosquitto_time), short(own_bytes / 1000)]
        )
        print("#", *rows[-1], sep="  ", file=sys.stderr, flush=True)
    head = ["Shape", "N", *(daemon.title for daemon in daemons), "Ratio at 10 N", "kB written at 10 N"]
    print(markdown(head, rows))


if __name__ == "__main__":
    main()
