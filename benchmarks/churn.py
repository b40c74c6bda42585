"""Show the daemon's memory while clients come and go, each with a new ClientID and new topics.

    python -m benchmarks.churn [--connections 450000] [--samples 15]

Each client has a new ClientID, a clean session and a will. It subscribes to a new topic, publishes there
three times at QoS 1, and leaves. Half of the clients return once. The daemon has a store file, and
otherwise its default settings.
"""

from __future__ import annotations

import argparse
import socket
import struct
import tempfile
import time
import uuid

from benchmarks import peers
from benchmarks.small_machine import daemon_command, read_number, running

AT_ONCE = 60  # connections
TIMEOUT_SECONDS = 60
PINGREQ = b"\xc0\0"
PINGRESP = b"\xd0\0"
DISCONNECT = b"\xe0\0"
RESET_ON_CLOSE = struct.pack("ii", 1, 0)  # a connection in TIME_WAIT would keep its port


def string(text: str) -> bytes:
    return len(text).to_bytes(2) + text.encode()


def packet(first_byte: int, body: bytes) -> bytes:
    assert len(body) < 128
    return bytes([first_byte, len(body)]) + body


def conversation(name: str, is_v5: bool) -> bytes:
    """Return the packets of a client that has a will, subscribes to its topic, and publishes there thrice."""
    topic = string(f"devices/{name}/state")
    properties = b"\0" * is_v5
    will = properties + string(f"devices/{name}/status") + string("offline")
    header = string("MQTT") + bytes([4 + is_v5, 0x06, 0, 60]) + properties
    packets = [packet(0x10, header + string(name) + will), packet(0x82, b"\0\1" + properties + topic + b"\0")]
    packets += [packet(0x32, topic + number.to_bytes(2) + properties + b"21.5") for number in (2, 3, 4)]
    return b"".join([*packets, PINGREQ])


def visit(port: int, names: list[str]) -> None:
    """Let these clients come and go. Every fourth leaves without DISCONNECT."""
    connections = [socket.create_connection(("127.0.0.1", port), TIMEOUT_SECONDS) for _ in names]
    for number, connection in enumerate(connections):
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET_ON_CLOSE)
        connection.sendall(conversation(names[number], is_v5=number % 3 == 0))
    for number, connection in enumerate(connections):
        received = b""
        while PINGRESP not in received or received.count(b"21.5") < 3:
            data = connection.recv(4096)
            assert data, f"the broker closed a connection after {received!r}"
            received += data
        if number % 4:
            connection.sendall(DISCONNECT)
    for number, connection in enumerate(connections):
        with connection:
            while number % 4 and connection.recv(4096):
                pass


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--connections", type=int, default=450_000)
    parser.add_argument("--samples", type=int, default=15, help="how often to print the memory")
    options = parser.parse_args()
    port = next(peers.free_ports())
    step = max(1, options.connections // options.samples)
    peers.CACHE.mkdir(exist_ok=True)
    with (
        tempfile.TemporaryDirectory(dir=peers.CACHE) as folder,
        running(daemon_command(folder, port), str(peers.HERE.parent), port) as (pid, _),
    ):
        began = time.monotonic()
        print("| Connections | Seconds | Resident MiB |\n| --- | --- | --- |")
        for done in range(0, options.connections + 1, step):
            for start in range(0, step if done else 0, AT_ONCE):
                count = min(AT_ONCE, step - start)
                names = [uuid.uuid4().hex for _ in range(count - count // 3)]
                visit(port, names)
                visit(port, names[: count // 3])  # the history of devices keeps more of those that return
            resident = read_number(pid, "status", "VmRSS") / 1024
            print(f"| {done:,} | {time.monotonic() - began:.0f} | {resident:.1f} |", flush=True)


if __name__ == "__main__":
    main()
