"""The least that a Python broker can cost if it forwards each message at once: a bare epoll relay.

    python benchmarks/floor.py PORT

It makes the system calls that a broker must make and nothing else. Every PUBLISH goes unchanged to the
latest subscriber, with no validation, matching, session, limit or event loop. It speaks only enough MQTT 5
for `mqttload fleet`, whose packets are shorter than 16 KiB.
"""

from __future__ import annotations

import os
import select
import socket
import sys

CONNECT, PUBLISH_0, PUBLISH_1, SUBSCRIBE = 0x10, 0x30, 0x32, 0x82
CONNACK = b"\x20\x03\0\0\0"


class Relay:
    def __init__(self) -> None:
        self.consumer = -1
        self.pending: list[bytes] = []  # for the consumer
        self.partial: dict[int, bytes] = {}

    def serve(self, listener: socket.socket) -> None:
        listening = listener.fileno()
        epoll = select.epoll()
        epoll.register(listening, select.EPOLLIN)
        while True:
            for descriptor, _ in epoll.poll(-1, 256):
                if descriptor == listening:
                    epoll.register(listener.accept()[0].detach(), select.EPOLLIN)
                    continue
                try:
                    data = os.read(descriptor, 65536)
                except ConnectionError:
                    data = b""
                if data:
                    self.handle(descriptor, self.partial.pop(descriptor, b"") + data)
                else:
                    os.close(descriptor)
            if self.pending:
                os.write(self.consumer, b"".join(self.pending))
                self.pending.clear()

    def handle(self, descriptor: int, data: bytes) -> None:
        while len(data) > 2 or data[1:] == b"\0":
            body = 2 if data[1] < 0x80 else 3
            end = body + (data[1] if body == 2 else data[1] & 0x7F | data[2] << 7)
            if end > len(data):
                break
            if data[0] == PUBLISH_0:
                self.pending.append(data[:end])
            elif data[0] == PUBLISH_1:
                self.pending.append(data[:end])
                topic_end = body + 2 + data[body + 1]
                os.write(descriptor, b"\x40\x02" + data[topic_end : topic_end + 2])
            elif data[0] == CONNECT:
                os.write(descriptor, CONNACK)
            elif data[0] == SUBSCRIBE:
                self.consumer = descriptor
                os.write(descriptor, b"\x90\x04" + data[body : body + 2] + bytes((0, data[end - 1])))
            data = data[end:]
        if data:
            self.partial[descriptor] = data


if __name__ == "__main__":
    with socket.create_server(("127.0.0.1", int(sys.argv[1])), backlog=1024) as server:
        server.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # accepted sockets inherit it
        Relay().serve(server)
