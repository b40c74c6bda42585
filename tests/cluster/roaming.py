"""MQTT 3.1.1 clients that keep moving between nodes, all in one event loop."""

import asyncio
import contextlib
import itertools
import random
from collections import Counter

from tests.conformance import wire

PASSWORD = b"tulip"
RETRY_SECONDS = 0.2
CONNACK_SECONDS = 30
SUBACK = b"\x90\x03\x00\x01\x01"


class Roamer:
    """Stays connected to one of *ports* while `is_wanted`. The caller may change that list at any time.

    While `is_restless`, it moves every few seconds: with a DISCONNECT, or as after a broken link.
    """

    def __init__(self, client_id, user_name, ports, *, is_persistent, topic_filter=""):
        self.client_id = client_id
        self.user_name = user_name
        self.is_wanted = True
        self.is_restless = False
        self.is_connected = False
        self.is_settled = False  # it is as `is_wanted` says, and has no attempt under way
        self.connections = 0
        self.received = []  # PUBLISH packets
        self.sends = Counter()  # by topic and payload
        self.unacknowledged = {}  # by packet ID
        self._ports = ports
        self._is_persistent = is_persistent
        self._topic_filter = topic_filter
        self._random = random.Random(client_id)
        self._packet_ids = itertools.cycle(range(1, 60_000))
        self._writer = None
        self._unread = b""

    def publish(self, topic_name, payload):
        packet_id = next(self._packet_ids)
        self.unacknowledged[packet_id] = (topic_name, payload)
        if self.is_connected:
            self._send(packet_id)

    def _send(self, packet_id):
        message = self.unacknowledged[packet_id]
        self.sends[message] += 1
        self._writer.write(wire.publish(*message, qos=1, packet_id=packet_id, version=4))

    async def run(self):
        abandoned = None  # a connection that the broker still takes for open
        try:
            while True:
                self.is_settled = not self.is_wanted and abandoned is None
                former, abandoned = abandoned, None
                with contextlib.closing(former) if former else contextlib.nullcontext():
                    reader = await self._try_to_connect() if self.is_wanted else None
                if reader is None:
                    await asyncio.sleep(RETRY_SECONDS)
                    continue
                await self._stay(reader)
                if self.is_wanted and self._random.random() < 0.5:
                    abandoned = self._writer
                else:
                    self._writer.write(wire.disconnect())
                    self._writer.close()
        finally:
            for writer in filter(None, (abandoned, self._writer)):
                writer.close()

    async def _try_to_connect(self):
        with contextlib.suppress(OSError, EOFError):
            reader, self._writer = await asyncio.open_connection(
                "127.0.0.1", self._random.choice(self._ports)
            )
            login = {"user_name": self.user_name, "password": PASSWORD}
            self._writer.write(
                wire.connect(self.client_id, version=4, clean_start=not self._is_persistent, **login)
            )
            async with asyncio.timeout(CONNACK_SECONDS):
                _, _, has_session, code = await reader.readexactly(4)
            if not code:
                assert has_session or not (self._is_persistent and self.connections), "the session is lost"
                if self._topic_filter and not has_session:
                    self._writer.write(wire.subscribe(1, (self._topic_filter, 1), version=4))
                    # A message may precede the SUBACK.
                    self._unread = (await reader.readuntil(SUBACK)).removesuffix(SUBACK)
                return reader
        if self._writer is not None:
            self._writer.close()
        return None

    async def _stay(self, reader):
        self.connections += 1
        self.is_connected = self.is_settled = True
        for packet_id in self.unacknowledged:
            self._send(packet_id)
        reading = asyncio.create_task(self._read(reader))
        try:
            while self.is_wanted and not reading.done():
                await asyncio.wait([reading], timeout=self._random.uniform(0.5, 1.5))
                if self.is_restless and self._random.random() < 0.3:
                    break
            if reading.done():
                reading.result()
        finally:
            self.is_connected = self.is_settled = False
            reading.cancel()

    async def _read(self, reader):
        buffer = b""
        unread, self._unread = self._unread, b""
        with contextlib.suppress(OSError):
            while data := unread or await reader.read(1 << 16):
                unread = b""
                buffer += data
                while parts := wire.split(buffer):
                    raw, buffer = parts
                    packet = wire.parse(raw, 4)
                    if packet.name == "PUBACK":
                        self.unacknowledged.pop(packet.packet_id, None)
                    else:
                        self.received.append(packet)
                        self._writer.write(wire.puback(packet.packet_id))
