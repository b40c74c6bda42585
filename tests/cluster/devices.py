"""Persistent MQTT 3.1.1 devices that have wills, reconnect by themselves and count what happens to them."""

import asyncio
import contextlib

from tests.conformance import wire
from tests.conformance.server import LoopThread

CONNACK_SECONDS = 30  # as in MQTT.js
IMPATIENT_SECONDS = 1.5  # less than a node takes to notice that NATS is silent
QUEUE = "$queue/readings"
QUEUED_EVERY = 4  # messages


class Device:
    """Sends numbered QoS 1 messages to the device called *peer*, and some of them to a queue as well.

    An impatient device soon gives up on a CONNACK, and begins each connection with an abandoned attempt.
    It retains "online" whenever it connects.
    """

    def __init__(self, name, peer, login, is_impatient):
        self.is_impatient = is_impatient
        self.name = name
        self.peer = peer
        self.login = login
        self.is_connected = False
        self.cuts = 0  # connections that it did not end itself
        self.sent = 0
        self.unacknowledged = {}  # packets by their IDs
        self.received = set()
        self._has_session = False
        self._packet_id = 0
        self._writer = None

    def publish(self):
        if len(self.unacknowledged) < 100:
            self._send(f"to/{self.peer}", b"%d" % self.sent)
            if self.sent % QUEUED_EVERY == 0:
                self._send(QUEUE, f"{self.name} {self.sent}".encode())
            self.sent += 1

    def _send(self, topic_name, payload, retain=False):
        self._packet_id = self._packet_id % 60_000 + 1
        packet = wire.publish(topic_name, payload, qos=1, retain=retain, packet_id=self._packet_id, version=4)
        self.unacknowledged[self._packet_id] = packet
        if self.is_connected:
            self._writer.write(packet)

    def disconnect(self):
        """End the connection without a will. The device then makes another."""
        if self.is_connected:
            self.is_connected = False
            self._writer.write(wire.disconnect())

    async def run(self, find_port, retry_seconds):
        while True:
            with contextlib.suppress(OSError, EOFError):
                if self.is_impatient:
                    _, writer = await asyncio.open_connection("127.0.0.1", find_port())
                    with contextlib.closing(writer):
                        writer.write(self._connect_packet())
                reader, self._writer = await asyncio.open_connection("127.0.0.1", find_port())
                with contextlib.closing(self._writer):
                    await self._converse(reader)
            self.cuts += self.is_connected
            self.is_connected = False
            await asyncio.sleep(retry_seconds)

    def _connect_packet(self):
        will = wire.Will(f"status/{self.name}", b"offline", qos=1, retain=True)
        return wire.connect(self.name, version=4, clean_start=False, will=will, **self.login)

    async def _converse(self, reader):
        write = self._writer.write
        write(self._connect_packet())
        async with asyncio.timeout(IMPATIENT_SECONDS if self.is_impatient else CONNACK_SECONDS):
            connack = await reader.readexactly(4)
        if connack[3]:
            return
        assert connack[2] or not self._has_session, f"{self.name} has lost its session"
        if not self._has_session:
            write(wire.subscribe(1, (f"to/{self.name}", 1), version=4))
            await reader.readexactly(5)
            self._has_session = True
        self.is_connected = True
        write(b"".join(self.unacknowledged.values()))
        if self.is_impatient:
            self._send(f"status/{self.name}", b"online", retain=True)
        buffer = b""
        while data := await reader.read(1 << 16):
            buffer += data
            while parts := wire.split(buffer):
                raw, buffer = parts
                packet = wire.parse(raw, 4)
                if packet.name == "PUBACK":
                    self.unacknowledged.pop(packet.packet_id, None)
                elif self.is_connected:
                    self.received.add(int(packet.payload))
                    write(wire.puback(packet.packet_id))


class Devices:
    """A ring of devices that connect to the loopback port of *node*, in a thread of their own."""

    def __init__(self, node, count, retry_seconds=1.0, impatient=0):
        names = [f"device{number}" for number in range(count)]
        self.all = [
            Device(name, names[index - 1], node.login, index < impatient) for index, name in enumerate(names)
        ]
        self.port = node.port()  # of later connections
        self.is_publishing = False
        self._thread = LoopThread()
        self._tasks = self._thread.run(self._start(retry_seconds))
        node.cluster.cleanup.callback(self._thread.stop)
        node.cluster.cleanup.callback(lambda: self._thread.run(self._stop()))

    async def _start(self, retry_seconds):
        work = [device.run(lambda: self.port, retry_seconds) for device in self.all]
        return [asyncio.create_task(each) for each in (*work, self._publish())]

    async def _stop(self):
        for task in self._tasks:
            task.cancel()
        await asyncio.wait(self._tasks)

    async def _publish(self):
        while True:
            for device in self.all:
                await asyncio.sleep(0.5 / len(self.all))
                if self.is_publishing:
                    device.publish()

    def count_connected(self):
        """Also raise the error of a device that has failed."""
        for task in self._tasks:
            if task.done():
                task.result()
        return sum(device.is_connected for device in self.all)

    def reconnect(self):
        async def disconnect():
            for device in self.all:
                device.disconnect()

        self._thread.run(disconnect())

    def count_undelivered(self):
        by_name = {device.name: device for device in self.all}
        return sum(device.sent - len(by_name[device.peer].received) for device in self.all)

    def queued_payloads(self):
        numbers = ((each.name, number) for each in self.all for number in range(0, each.sent, QUEUED_EVERY))
        return {f"{name} {number}".encode() for name, number in numbers}
