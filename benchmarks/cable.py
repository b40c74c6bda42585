"""Compare cable fan-out with a Node `ws` broadcast loop, and measure idle memory. Linux only.

    python -m benchmarks.cable

Run tests/install.sh first.

The benchmark sends 100-byte broadcasts by HTTP to 1,000 subscribers, singly and in arrays of 20, and waits
for every delivery before the next request. It alternates between the daemon and a Node `ws` loop that
stores nothing, and reports the median of five rounds: first with history in memory, then in a store file
with an fsync per request. For single messages, both servers spend most of their time in the kernel.

Idle memory is the growth in resident memory for 10,000 subscribed clients, on one stream and on a stream
each. Kernel socket buffers are not included.
"""

from __future__ import annotations

import argparse
import json
import resource
import socket
import sys
import tempfile
import time
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection
from statistics import median
from urllib.parse import urlsplit

from benchmarks.channels import JS, Server, start
from broker.transport.frames import Opcode, masked_frame

PYBROKER = [
    sys.executable,
    "-m",
    "broker",
    "serve",
    "--listen=ws://127.0.0.1:0",
    "--cable",
    "--log-level=warning",
]
NODE = ["node", str(JS / "cable_ws_loop.mjs")]
UPGRADE = (
    b"GET /cable HTTP/1.1\r\nHost: 127.0.0.1\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
    b"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n"
    b"Sec-WebSocket-Protocol: actioncable-v1-ext-json\r\n\r\n"
)
MARKER = "!"  # occurs once in each delivery, and in no frame header or ping
PUBLICATION = {"stream": "news", "data": "x" * 99 + MARKER}
TIMEOUT_SECONDS = 30


def receive(client: socket.socket, marker: bytes, count: int = 1) -> None:
    """Read until *marker* has arrived exactly *count* times."""
    received = b""
    while (found := received.count(marker)) < count:
        data = client.recv(65536)
        if not data:
            raise ConnectionError("the server closed a connection")
        received += data
    if found > count:
        raise ValueError("the server repeated a message")


@contextmanager
def subscribers(server: Server, streams: Iterable[str]) -> Iterator[list[socket.socket]]:
    address = ("127.0.0.1", urlsplit(server.url).port or 0)
    with ExitStack() as stack:
        clients = []
        for stream in streams:
            client = stack.enter_context(socket.create_connection(address, TIMEOUT_SECONDS))
            identifier = json.dumps({"channel": "$pubsub", "stream_name": stream})
            command = json.dumps({"command": "subscribe", "identifier": identifier})
            client.sendall(UPGRADE + masked_frame(Opcode.TEXT, command.encode(), b"mask"))
            receive(client, b"confirm_subscription")
            clients.append(client)
        yield clients


def measure(server: Server, clients: list[socket.socket], batch: int, messages: int) -> tuple[float, float]:
    """Return deliveries per second, and the server's CPU microseconds for each."""
    body = json.dumps([PUBLICATION] * batch)
    requests = max(1, messages // batch)
    marker = MARKER.encode()
    cpu_before = server.cpu_seconds()
    started = time.perf_counter()
    with closing(HTTPConnection(urlsplit(server.url).netloc, timeout=TIMEOUT_SECONDS)) as http:
        for _ in range(requests):
            http.request("POST", "/_broadcast", body)
            # Reading the last client first lets the server finish its loop without waking this process.
            for client in reversed(clients):
                receive(client, marker, batch)
            http.getresponse().read()
    deliveries = requests * batch * len(clients)
    return deliveries / (time.perf_counter() - started), (
        server.cpu_seconds() - cpu_before
    ) / deliveries * 1e6


@contextmanager
def pybroker(durable: bool = True) -> Iterator[Server]:
    with tempfile.TemporaryDirectory() as folder:
        store = f"{folder}/db" if durable else ":memory:"
        with start([*PYBROKER, f"--set=store.path={store}"], "cable") as server:
            yield server


def compare(count: int, rounds: int, messages: int, durable: bool) -> None:
    print("history in a store file" if durable else "history in memory")
    with (
        pybroker(durable) as ours,
        start(NODE, "cable") as theirs,
        subscribers(ours, ["news"] * count) as our_clients,
        subscribers(theirs, ["news"] * count) as their_clients,
    ):
        for batch in (1, 20):
            runs = [
                measure(ours, our_clients, batch, messages) + measure(theirs, their_clients, batch, messages)
                for _ in range(1 + rounds)
            ]
            rate, cpu, node_rate, node_cpu = map(median, zip(*runs[1:], strict=True))  # after a warm-up
            print(
                f"  {count:,} clients, {batch} per request: pybroker {rate:,.0f}/s ({cpu:.1f} us CPU), "
                f"Node {node_rate:,.0f}/s ({node_cpu:.1f} us CPU), ratio {rate / node_rate:.2f}"
            )


def measure_idle(count: int, streams: int) -> None:
    with pybroker() as server:
        before = server.resident_bytes()
        with subscribers(server, (f"user/{number % streams}" for number in range(count))):
            each = (server.resident_bytes() - before) / count
    print(f"{count:,} idle clients on {streams:,} stream(s): {each:,.0f} bytes each")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--clients", type=int, default=1000, help="subscribers of the fan-out; 0 skips it")
    parser.add_argument("--rounds", type=int, default=5, help="runs of each scenario on each server")
    parser.add_argument("--messages", type=int, default=40, help="broadcasts in each run")
    parser.add_argument("--idle", type=int, default=10_000, help="idle clients; 0 skips this part")
    args = parser.parse_args()
    hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    if args.clients:
        for durable in (False, True):
            compare(args.clients, args.rounds, args.messages, durable)
    if args.idle:
        measure_idle(args.idle, 1)
        measure_idle(args.idle, args.idle)


if __name__ == "__main__":
    main()
