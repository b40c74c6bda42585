"""Compare a message's CPU time through `handle_connection` with that through a listener of the same broker.

    python -m benchmarks.handle_connection [--turns 10]

A client publishes at QoS 0 to a topic that it has subscribed to. The load alternates between the two paths
every quarter second, and the results are the medians of the turns.
"""

from __future__ import annotations

import argparse
import asyncio
import socket
import statistics
import subprocess
import sys
import time
from pathlib import Path
from urllib.parse import urlsplit

from broker import Broker, Config, Protocol, Version
from broker.packet.codec import encode
from broker.packet.packets import Connect, Publish, Subscribe, SubscribeRequest

TURN_SECONDS = 0.25
VERSION = Version.MQTT_3_1_1
# Name, payload bytes, and messages in flight.
LOADS = [("one at a time, 64 B", 64, 1), ("100 in flight, 64 B", 64, 100), ("8 in flight, 16 KiB", 16384, 8)]


async def serve() -> None:
    async with Broker(
        Config(protocol=Protocol(anonymous="everywhere")), listen="tcp://127.0.0.1:0"
    ) as broker:
        server = await asyncio.start_server(broker.handle_connection, "127.0.0.1", 0)
        print(urlsplit(broker.addresses[0]).port, server.sockets[0].getsockname()[1], flush=True)
        await server.serve_forever()


def cpu_microseconds(process_id: int) -> float:
    return int(Path(f"/proc/{process_id}/schedstat").read_text().split()[0]) / 1000


class Client:
    def __init__(self, port: int, process_id: int) -> None:
        self._process_id = process_id
        self._name = str(port)
        self._socket = socket.create_connection(("127.0.0.1", port), timeout=60)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._file = self._socket.makefile("rb")
        self._exchange(encode(Connect(self._name, VERSION), VERSION), 4)
        self._exchange(encode(Subscribe(1, [SubscribeRequest(self._name)]), VERSION), 5)

    def _exchange(self, data: bytes, reply_bytes: int) -> None:
        self._socket.sendall(data)
        if len(self._file.read(reply_bytes)) < reply_bytes:
            raise ConnectionError("the broker has closed the connection")

    def measure(self, size: int, count: int) -> float:
        """Return the broker's microseconds for each message during one turn."""
        packets = encode(Publish(self._name, bytes(size)), VERSION) * count
        before = cpu_microseconds(self._process_id)
        deadline = time.perf_counter() + TURN_SECONDS
        sent = 0
        while not sent or time.perf_counter() < deadline:
            self._exchange(packets, len(packets))
            sent += count
        return (cpu_microseconds(self._process_id) - before) / sent


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--turns", type=int, default=10)
    parser.add_argument("--serve", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.serve:
        asyncio.run(serve())
        return
    with subprocess.Popen([sys.executable, __file__, "--serve"], stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout is not None
            clients = [Client(int(port), process.pid) for port in process.stdout.readline().split()]
            print("| Load | Listener, µs | `handle_connection`, µs |\n| --- | --- | --- |")
            for name, size, count in LOADS:
                turns = [[each.measure(size, count) for each in clients] for _ in range(args.turns)]
                listener, stream = map(statistics.median, zip(*turns, strict=True))
                print(f"| {name} | {listener:.2f} | {stream:.2f} |")
        finally:
            process.kill()


if __name__ == "__main__":
    main()
