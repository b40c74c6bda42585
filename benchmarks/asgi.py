"""Compare MQTT through the ASGI application with a bare WebSocket echo in the same uvicorn process.

    python -m benchmarks.asgi [--turns 20]

A client publishes to a topic that it has subscribed to, so each message crosses the server twice, as an echo
does. Every message has a WebSocket frame of its own. The load alternates between the two paths every quarter
second, and the result is the median of the turns' ratios.

The server's memory is then measured while it is sent messages for a subscriber that has stopped reading.
"""

from __future__ import annotations

import argparse
import contextlib
import socket
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

from broker import Broker, Config, Protocol, Version
from broker.packet.codec import encode
from broker.packet.packets import Connect, Publish, Subscribe, SubscribeRequest
from broker.transport.asgi import Receive, Scope, Send

TURN_SECONDS = 0.25
MIB = 1 << 20
# Name, payload bytes, and messages in flight.
LOADS = [("one at a time, 64 B", 64, 1), ("100 in flight, 64 B", 64, 100), ("8 in flight, 16 KiB", 16384, 8)]
HANDSHAKE = (
    "GET {} HTTP/1.1\r\nHost: localhost\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
    "Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\nSec-WebSocket-Version: 13\r\n"
    "Sec-WebSocket-Protocol: mqtt\r\n\r\n"
)


def serve(descriptor: int) -> None:
    import uvicorn

    broker = Broker(Config(protocol=Protocol(anonymous="everywhere")), listen=[])

    async def app(scope: Scope, receive: Receive, send: Send) -> None:
        if scope.get("path") != "/echo":
            await broker.asgi_app(scope, receive, send)
            return
        await receive()
        await send({"type": "websocket.accept", "subprotocol": "mqtt"})
        while (event := await receive())["type"] == "websocket.receive":
            await send({"type": "websocket.send", "bytes": event["bytes"]})

    config = uvicorn.Config(app, log_level="error", timeout_graceful_shutdown=1)
    uvicorn.Server(config).run([socket.socket(fileno=descriptor)])


@contextlib.contextmanager
def running_server() -> Iterator[tuple[int, int]]:
    """Yield the server's port and process ID."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        command = [sys.executable, __file__, "--serve", str(listener.fileno())]
        with subprocess.Popen(command, pass_fds=[listener.fileno()]) as process:
            try:
                yield listener.getsockname()[1], process.pid
            finally:
                process.kill()


def frame(data: bytes) -> bytes:
    """Return a binary frame whose mask is zero, so that the load costs the client little."""
    length = bytes([0x80 | len(data)]) if len(data) < 126 else b"\xfe" + len(data).to_bytes(2, "big")
    return b"\x82" + length + bytes(4) + data


def publish_packet(topic_name: str, size: int) -> bytes:
    return encode(Publish(topic_name, bytes(size)), Version.MQTT_3_1_1)


class WebSocket:
    """A blocking client that only counts the bytes that it receives."""

    def __init__(self, port: int, path: str) -> None:
        self.sock = socket.create_connection(("127.0.0.1", port), timeout=60)
        self.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.sock.sendall(HANDSHAKE.format(path).encode())
        self._file = self.sock.makefile("rb", MIB)
        while self._file.readline().strip():
            pass

    def subscribe(self, topic_name: str) -> WebSocket:
        version = Version.MQTT_3_1_1
        self.exchange(frame(encode(Connect(topic_name, version), version)), 4)
        self.exchange(frame(encode(Subscribe(1, [SubscribeRequest(topic_name)]), version)), 5)
        return self

    def exchange(self, frames: bytes, reply_bytes: int) -> None:
        self.sock.sendall(frames)
        read = self._file.read
        while reply_bytes > 0:
            kind, length = read(2)
            if length >= 126:
                length = int.from_bytes(read(2 if length == 126 else 8), "big")
            data = read(length)
            if kind == 0x89:  # a ping
                self.sock.sendall(b"\x8a" + frame(data)[1:])
            else:
                reply_bytes -= length

    def rate(self, packet: bytes, count: int) -> float:
        """Return the messages a second during one turn."""
        frames = frame(packet) * count
        started = time.perf_counter()
        rounds = 0
        while (elapsed := time.perf_counter() - started) < TURN_SECONDS:
            self.exchange(frames, len(packet) * count)
            rounds += 1
        return rounds * count / elapsed


def resident_mib(process_id: int) -> float:
    return int(Path(f"/proc/{process_id}/status").read_text().partition("VmRSS:")[2].split()[0]) / 1024


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--turns", type=int, default=20)
    parser.add_argument("--mebibytes", type=int, default=512, help="to send to the stalled subscriber")
    parser.add_argument("--serve", type=int, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.serve is not None:
        serve(args.serve)
        return
    with running_server() as (port, process_id):
        echo = WebSocket(port, "/echo")
        mqtt = WebSocket(port, "/mqtt").subscribe("t")
        print("| Load | Echo, messages/s | MQTT, messages/s | MQTT / echo |\n| --- | --- | --- | --- |")
        for name, size, count in LOADS:
            packet = publish_packet("t", size)
            pairs = [(echo.rate(packet, count), mqtt.rate(packet, count)) for _ in range(args.turns)]
            rates = " | ".join(f"{statistics.median(each):,.0f}" for each in zip(*pairs, strict=True))
            print(f"| {name} | {rates} | {statistics.median(ours / bare for bare, ours in pairs):.2f} |")

        stalled = WebSocket(port, "/mqtt").subscribe("stalled")
        before = resident_mib(process_id)
        marker = publish_packet("t", 0)
        frames = frame(publish_packet("stalled", MIB // 64)) * 64 + frame(marker)
        for _ in range(args.mebibytes):
            mqtt.exchange(frames, len(marker))
        growth = resident_mib(process_id) - before
        print(f"\nAfter {args.mebibytes} MiB for a stalled subscriber, the server grew by {growth:.1f} MiB.")
        stalled.sock.close()


if __name__ == "__main__":
    main()
