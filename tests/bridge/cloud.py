"""A remote broker with the documented limits of AWS IoT Core, behind a link with a round trip of 30 to 50 ms.

It takes 100 messages a second on a connection. Above that it discards them, or with MQTT 5 answers 0x97.
"""

import asyncio
import contextlib
import random
import time

from broker.packet.codec import encode
from broker.packet.packets import Disconnect
from broker.packet.reader import PacketReader
from tests.bridge.remote import Remote

RATE = 100


class Bucket:
    """Refills evenly, and holds *size* messages."""

    def __init__(self, size=RATE):
        self.size = self.tokens = size
        self.filled_at = time.monotonic()

    def allows(self):
        now = time.monotonic()
        self.tokens = min(self.size, self.tokens + (now - self.filled_at) * RATE)
        self.filled_at = now
        allowed = self.tokens >= 1
        self.tokens -= allowed
        return allowed


class Window:
    """Counts the messages of each second of the clock."""

    second = count = 0

    def allows(self):
        second = int(time.monotonic())
        self.count = self.count + 1 if second == self.second else 1
        self.second = second
        return self.count <= RATE


class Cloud(Remote):
    """*excess* is the verdict on a message above the limit, as for `Remote`."""

    def __init__(self, excess, limit):
        super().__init__(self._judge, {"receive_maximum": 100, "maximum_qos": 1})
        self.excess = excess
        self.limit = limit
        self.refusals = 0
        self.last = {}  # the payload that arrived last on each topic
        self.retained = {}

    def _judge(self, packet):
        if not self.limit.allows():
            self.refusals += 1
            return self.excess
        self.last[packet.topic_name] = packet.payload
        if packet.retain:
            self.retained[packet.topic_name] = packet.payload
        return 0

    async def _serve(self, reader, writer):
        self._writers.append(writer)
        decoder = PacketReader()
        loop = asyncio.get_running_loop()
        due = 0
        with contextlib.closing(writer), contextlib.suppress(OSError):
            while data := await reader.read(65536):
                for packet in decoder.feed(data):
                    answer = self._answer(packet)
                    due = max(due + 1e-6, loop.time() + random.uniform(0.03, 0.05))
                    if not isinstance(answer, str):
                        loop.call_at(due, self._write, writer, encode(answer, self._version))
                    if answer == "close" or isinstance(answer, Disconnect):
                        await asyncio.sleep(0.06)
                        return

    def _write(self, writer, data):
        if not writer.is_closing():
            writer.write(data)
