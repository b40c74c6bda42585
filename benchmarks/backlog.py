"""Measure what long backlogs and stalled subscribers cost.

    python -m benchmarks.backlog [growth] [drain] [bystander] [--scale 0.1] [--rounds 5] [--folder DIR]

growth     The daemon's memory and clean start-up time with 500,000 and with 5 million queued messages.
drain      How fast a backlog of singly published messages is delivered, against mosquitto with persistence.
bystander  The latency of a light client pair beside a camera, whose viewer is healthy or has stopped.

Needs Linux, two idle cores, mosquitto, a C compiler and about 2 GB of disk space.

Each figure is the median of five turns, except the memory while filling. The queued messages have 64 bytes
and wait in ten sessions. The viewer subscribes to everything, including a camera that sends 20 frames of
200 KB a second, while the pair exchanges 200 QoS 1 messages a second. Its p99 varies by a factor of two
between runs.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import socket
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from benchmarks import peers
from benchmarks.generator import BACKLOG, build
from benchmarks.mqttload import compare
from broker.packet.codec import encode
from broker.packet.enums import Version
from broker.packet.packets import Connect, Packet, Puback, Publish, Subscribe, SubscribeRequest
from broker.packet.reader import PacketReader

BROKER_CORE = 0
LOAD_CORE = 1
TIMEOUT_SECONDS = 600
VERSION = Version.MQTT_3_1_1

GROWTH_MESSAGES = 500_000
SESSIONS = 10
BURST_MESSAGES = 100
PUBACK_BYTES = 4

DRAIN_MESSAGES = 20_000

BYSTANDER_SECONDS = 5.0
BYSTANDER_RATE = 200
FRAME = bytes(200_000)
FRAMES_PER_SECOND = 20
FRAME_WINDOW = 20
FILLING_FRAMES = 400  # more than a queue holds by default


@dataclass(frozen=True)
class Row:
    title: str
    baseline: float
    measured: float

    @property
    def ratio(self) -> float:
        return self.measured / self.baseline


class Server:
    """A broker that keeps its folder across restarts."""

    def __init__(self, peer: peers.Daemon, folder: Path, more_settings: str = "") -> None:
        self._peer = peer
        self.folder = Path(tempfile.mkdtemp(dir=folder))
        self._more_settings = more_settings
        self.port = 0
        self.pid = 0
        self.start_seconds = 0.0

    def _command(self) -> list[str]:
        file = self.folder / "broker.conf"
        names = {"port": self.port, "dir": self.folder, "conf": file}
        file.write_text(f"{self._peer.settings or ''}\n{self._more_settings}\n".format(**names))
        return ["sh", "-c", f"exec taskset -c {BROKER_CORE} {self._peer.command.format(**names)}"]

    @contextlib.contextmanager
    def running(self) -> Iterator[Server]:
        """Start the broker and wait for a CONNACK. Afterwards, stop it cleanly."""
        self.port = peers.free_port()
        command = self._command()
        log = self.folder / "log"
        began = time.perf_counter()
        with log.open("w") as output:
            environment = os.environ | self._peer.env
            process = subprocess.Popen(
                command, stdout=output, stderr=output, cwd=self.folder, env=environment
            )
        try:
            while not compare.answers(self.port):
                if process.poll() is not None or time.perf_counter() - began > TIMEOUT_SECONDS:
                    sys.exit(f"{self._peer.title} did not start:\n{log.read_text()}")
                time.sleep(0.002)
            self.start_seconds = time.perf_counter() - began
            self.pid = process.pid
            yield self
        finally:
            process.terminate()
            process.wait(TIMEOUT_SECONDS)

    def load(self, arguments: str) -> dict[str, float]:
        """Run mqttload, which fails if a message is lost."""
        command = [str(build()[0]), *arguments.split(), "--port", str(self.port), "--stall", "60"]
        return dict(json.loads(subprocess.check_output(command, timeout=TIMEOUT_SECONDS)))


class Client:
    """A blocking MQTT client for the parts of the load that need not be fast."""

    def __init__(self, server: Server, client_id: str, topic_filter: str = "", clean: bool = True) -> None:
        self.socket = socket.create_connection(("127.0.0.1", server.port), TIMEOUT_SECONDS)
        self.packets = self._read()
        self.send(Connect(client_id, VERSION, clean_start=clean, keep_alive=0))
        next(self.packets)
        if topic_filter:
            self.send(Subscribe(1, [SubscribeRequest(topic_filter, 1)]))
            next(self.packets)

    def send(self, packet: Packet) -> None:
        self.socket.sendall(encode(packet, VERSION))

    def _read(self) -> Iterator[Packet]:
        reader = PacketReader(from_client=False)
        reader.version = VERSION
        while data := self.socket.recv(1 << 20):
            yield from reader.feed(data)

    def close(self) -> None:
        self.socket.close()


def statistic(server: Server, name: str) -> int:
    with contextlib.closing(Client(server, "statistic", f"$SYS/broker/{name}")) as client:
        return next(int(each.payload) for each in client.packets if isinstance(each, Publish))


# ---- growth


def fill(server: Server, count: int) -> None:
    """Queue *count* messages of 64 bytes, divided among the offline sessions."""
    bursts = []
    for number in range(SESSIONS):
        topic = f"device/{number}"
        Client(server, f"device-{number}", topic, clean=False).close()
        first_id = number * BURST_MESSAGES + 1
        for packet_id in range(first_id, first_id + BURST_MESSAGES):
            bursts.append(encode(Publish(topic, os.urandom(64), 1, packet_id=packet_id), VERSION))
    while statistic(server, "clients/disconnected") < SESSIONS:
        time.sleep(0.01)
    data = b"".join(bursts)
    with contextlib.closing(Client(server, "filler")) as client, client.socket.makefile("rb") as replies:
        for _ in range(max(1, count // len(bursts))):
            client.socket.sendall(data)
            if len(replies.read(PUBACK_BYTES * len(bursts))) < PUBACK_BYTES * len(bursts):
                sys.exit("the broker disconnected the publisher")
    if dropped := statistic(server, "publish/messages/dropped"):
        sys.exit(f"the broker dropped {dropped:,} of {count:,} messages")


def growth(folder: Path, scale: float, rounds: int) -> None:
    counts = [round(factor * GROWTH_MESSAGES * scale) for factor in (1, 10)]
    servers = [Server(peers.from_source("pybroker"), folder) for _ in counts]
    figures: dict[str, tuple[list[float], list[float]]] = defaultdict(lambda: ([], []))
    for index, server in enumerate(servers):
        with server.running():
            fill(server, counts[index])
            figures["Peak memory while filling, MiB"][index].append(compare.peak_rss_mib([server.pid]))
    for _ in range(rounds):
        for index, server in enumerate(servers):
            with server.running():
                figures["Peak memory after a start, MiB"][index].append(compare.peak_rss_mib([server.pid]))
                figures["Start-up time, ms"][index].append(server.start_seconds * 1000)
    rows = [
        Row(title, statistics.median(small), statistics.median(large))
        for title, (small, large) in figures.items()
    ]
    report(rows, *(f"{count:,} messages" for count in counts))


# ---- drain


def drain(folder: Path, scale: float, rounds: int) -> None:
    """With a window of one, every message reaches the broker in a read of its own."""
    mosquittos = peers.mosquitto()
    persistence = "persistence true\npersistence_location {dir}/"
    servers = [Server(peers.from_source("pybroker"), folder)]
    servers += [Server(each, folder, persistence) for each in mosquittos]
    rows = []
    with contextlib.ExitStack() as stack:
        for server in servers:
            stack.enter_context(server.running())
        for title, publishers in (("One publisher", 1), ("50 publishers", 50)):
            load = f"{BACKLOG} --window 1 --pubs {publishers} --count {round(DRAIN_MESSAGES * scale)}"
            turns = [[server.load(load)["drained_per_s"] for server in servers] for _ in range(rounds)]
            ours, *theirs = map(statistics.median, zip(*turns, strict=True))
            rows.append(Row(f"{title}, messages/s", max(theirs), ours))
    report(rows, mosquittos[0].title, "pybroker")


# ---- bystander


def view(viewer: Client, acknowledges: bool) -> None:
    with contextlib.suppress(OSError):
        for packet in viewer.packets:
            if acknowledges and isinstance(packet, Publish) and packet.qos:
                viewer.send(Puback(packet.packet_id))


def film(camera: Client, filled: threading.Event) -> None:
    """Publish at full speed until a silent viewer's queue is full, then at the frame rate."""
    with contextlib.suppress(OSError):
        for number in range(1, 65536):
            camera.send(Publish("camera", FRAME, 1, packet_id=number))
            if number >= FRAME_WINDOW and next(camera.packets, None) is None:
                return
            if number >= FILLING_FRAMES:
                filled.set()
                time.sleep(1 / FRAMES_PER_SECOND)


def measure_beside_viewer(
    server: Server, acknowledges: bool, waits: bool, seconds: float
) -> dict[str, float]:
    """Time the pair while the camera *waits* for the viewer, or else once it has sent the filling frames."""
    clients = viewer, camera = Client(server, "viewer", "#"), Client(server, "camera")
    filled = threading.Event()
    threads = [
        threading.Thread(target=view, args=(viewer, acknowledges)),
        threading.Thread(target=film, args=(camera, filled)),
    ]
    for thread in threads:
        thread.start()
    try:
        while not filled.wait(0.1):
            if waits and statistic(server, "publishers/slowed"):
                break
        return server.load(f"latency --qos 1 --rate {BYSTANDER_RATE} --secs {seconds} --warmup 0.2")
    finally:
        for client, thread in zip(clients, threads, strict=True):
            client.socket.shutdown(socket.SHUT_RDWR)
            thread.join()
            client.close()
        while statistic(server, "publishers/slowed"):
            time.sleep(0.1)


def bystander(folder: Path, scale: float, rounds: int) -> None:
    """A viewer that has stopped holds the camera back until the stall timeout, and then loses frames."""
    patient = Server(peers.from_source("pybroker"), folder)
    impatient = Server(peers.from_source("pybroker", "--set limits.stall_timeout=1"), folder)
    cases = {
        "Healthy": (patient, True, False),
        "Before the stall timeout": (patient, False, True),
        "After the stall timeout": (impatient, False, False),
    }
    results = defaultdict(list)
    with patient.running(), impatient.running():
        for _ in range(rounds):
            for title, case in cases.items():
                results[title].append(measure_beside_viewer(*case, max(0.2, BYSTANDER_SECONDS * scale)))
    rows = []
    for key, what in (("p99_us", "delivery"), ("ack_p99_us", "PUBACK")):
        medians = {title: statistics.median(each[key] for each in results[title]) for title in cases}
        healthy = medians.pop("Healthy")
        for title, median in medians.items():
            rows.append(Row(f"{title}: p99 of {what}, µs", healthy, median))
    report(rows, "healthy viewer", "stalled viewer")


def report(rows: list[Row], baseline: str, measured: str) -> None:
    print(f"| | {baseline} | {measured} | second / first |\n| --- | ---: | ---: | ---: |")
    for row in rows:
        print(f"| {row.title} | {row.baseline:,.0f} | {row.measured:,.0f} | {row.ratio:.2f} |")
    print(flush=True)


def main() -> int:
    parts = {part.__name__: part for part in (growth, drain, bystander)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("parts", nargs="*", metavar="PART", help="default: all three")
    parser.add_argument("--scale", type=float, default=1.0, help="multiplies the counts and durations")
    parser.add_argument("--rounds", type=int, default=5, help="the median of this many turns counts")
    parser.add_argument("--folder", help="where to create the stores")
    args = parser.parse_args()
    if unknown := set(args.parts) - set(parts):
        parser.error(f"unknown part {unknown.pop()!r}; choose from {', '.join(parts)}")
    build()
    os.sched_setaffinity(0, {LOAD_CORE})
    for name in args.parts or parts:
        with tempfile.TemporaryDirectory(dir=args.folder or peers.CACHE) as folder:
            parts[name](Path(folder).resolve(), args.scale, args.rounds)
    return 0


if __name__ == "__main__":
    sys.exit(main())
