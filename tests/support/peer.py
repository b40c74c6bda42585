"""A small MQTT client, joined in memory or over a socket, for tests of what lies above the packets.

It speaks by `broker.packet`, which the conformance tests check with a codec of their own.
"""

from __future__ import annotations

import asyncio
import functools
import ssl
from collections.abc import Awaitable, Callable
from typing import Any, Self, TypeVar

from broker import Broker, Config
from broker.mqtt.fastlane.lane import FastLane
from broker.packet.codec import encode
from broker.packet.enums import Version
from broker.packet.packets import (
    NO_PROPERTIES,
    Connack,
    Connect,
    Packet,
    Pingreq,
    Pingresp,
    Puback,
    Pubcomp,
    Publish,
    Pubrec,
    Pubrel,
    Suback,
    Subscribe,
    SubscribeRequest,
)
from broker.packet.reader import PacketReader
from broker.runtime.store_time import NOTE_KEY
from broker.runtime.timing import monotonic
from broker.transport.base import Connection
from broker.transport.memory import MemoryConnection, MemoryListener
from tests.support.steady_loop import SteadyLoop
from tests.support.waiting import until

P = TypeVar("P", bound=Packet)
WAIT = 5.0  # seconds until a test that waits in vain fails
SOCKET_WAIT = 30.0  # the same over a socket, where TLS, password hashes or another process take time


class Clock:
    """Time that moves when a test says so."""

    def __init__(self, now: float = 1000.0) -> None:
        self.now = now

    def __call__(self) -> float:
        return self.now


def run_async(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    """A test that is a coroutine, run in a `SteadyLoop` of its own."""

    @functools.wraps(test)
    def run(*args: Any, **kwargs: Any) -> None:
        with asyncio.Runner(loop_factory=SteadyLoop) as runner:
            runner.run(test(*args, **kwargs))

    return run


def memory_broker(config: Config | None = None, **kwargs: Any) -> Broker:
    """A broker that is reached through memory alone, whose deadlines move by `sweep`."""
    return Broker(config or Config(), listen="memory:", **kwargs)


def stop_clocks(broker: Broker) -> None:
    """Names are matched and hooks are asked in no time, unless a test has a clock for that.

    Else what takes the lane longer than it may, on a machine that is busy, is left to the readable one.
    """
    lane = getattr(broker._mqtt_server._context.fast_lane, "__self__", None)
    for room in (lane.route_cache, lane.precheck) if isinstance(lane, FastLane) else ():
        if room.clock is monotonic:
            room.clock = lambda: 1.0


class Peer:
    """One client. `recv` gives packets in order; acknowledgements are the test's business."""

    def __init__(self, broker: Broker, version: Version = Version.MQTT_5) -> None:
        stop_clocks(broker)
        listener = broker.listeners[0]
        assert isinstance(listener, MemoryListener)
        self._connection: Connection = listener.connect()
        self._begin(version)

    def _begin(self, version: Version) -> None:
        self.version = version
        self._reader = PacketReader(from_client=False)
        self._reader.version = version
        self._received: list[Packet] = []

    def send(self, *packets: Packet) -> None:
        self.send_raw(b"".join(encode(packet, self.version) for packet in packets))

    def send_raw(self, data: bytes) -> None:
        self._connection.write(data)

    async def _read(self) -> bytes:
        return await asyncio.wait_for(self._connection.read(), WAIT)

    async def recv(self) -> Packet | None:
        """The next packet; None at the end of the stream."""
        while not self._received:
            data = await self._read()
            if not data:
                return None
            self._received += self._reader.feed(data)
            assert self._reader.error is None, self._reader.error
        return self._received.pop(0)

    async def expect(self, kind: type[P]) -> P:
        packet = await self.recv()
        assert isinstance(packet, kind), packet
        return packet

    async def expect_nothing(self) -> None:
        """Whatever was on its way is here: the next packet is the answer to a ping."""
        self.send(Pingreq())
        await self.expect(Pingresp)

    async def expect_end(self) -> None:
        assert await self.recv() is None

    async def connect(self, client_id: str = "", **fields: Any) -> Connack:
        """CONNECT and its answer; *properties* and other fields of Connect by keyword."""
        self.send(Connect(client_id, self.version, **fields))
        return await self.expect(Connack)

    async def subscribe(self, *filters: str, qos: int = 0, packet_id: int = 1, **options: Any) -> Suback:
        requests = [SubscribeRequest(topic_filter, qos, **options) for topic_filter in filters]
        self.send(Subscribe(packet_id, requests))
        return await self.expect(Suback)

    async def publish(
        self, topic_name: str, payload: bytes = b"", qos: int = 0, packet_id: int = 1, **fields: Any
    ) -> int:
        """Publish and see it acknowledged to the end; the Reason Code of the first acknowledgement."""
        self.send(Publish(topic_name, payload, qos, packet_id=packet_id if qos else 0, **fields))
        if qos == 0:
            return 0
        if qos == 1:
            return (await self.expect(Puback)).reason_code
        code = (await self.expect(Pubrec)).reason_code
        if code < 0x80:
            self.send(Pubrel(packet_id))
            await self.expect(Pubcomp)
        return code

    def drop(self) -> None:
        """Cut the connection without DISCONNECT."""
        self._connection.abort()

    async def gone(self) -> None:
        await self._connection.wait_closed()


class SocketPeer(Peer):
    """A Peer over TCP or TLS to a loopback port. Create it with `open`."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._stream = reader
        self.writer = writer
        self._begin(Version.MQTT_5)

    @classmethod
    async def open(cls, port: int, tls: ssl.SSLContext | None = None) -> Self:
        return cls(*await asyncio.open_connection("127.0.0.1", port, ssl=tls))

    def send_raw(self, data: bytes) -> None:
        self.writer.write(data)

    async def _read(self) -> bytes:
        async with asyncio.timeout(SOCKET_WAIT):
            return await self._stream.read(65536)

    def drop(self) -> None:
        self.writer.transport.abort()

    async def gone(self) -> None:
        await self.writer.wait_closed()


async def settle(broker: Broker, client_id: str) -> None:
    """Wait until *broker* has let *client_id* go."""
    await until(lambda: client_id not in broker.clients, f"{client_id} is still connected", interval=0)


def message_bytes(broker: Broker) -> int:
    """What messages take of the byte budget: without what sessions and connections take by being there."""
    core = broker._core
    connections = MemoryConnection.cost * len(broker._mqtt_server)
    note = core.notes.get(NOTE_KEY)  # written when the system time is set
    fixed = 0 if note is None else core.notes._cost(NOTE_KEY, note)
    return core.budget.used - connections - fixed - sum(session.fixed_bytes for session in core.sessions)


__all__ = ["NO_PROPERTIES", "Clock", "Peer", "memory_broker", "message_bytes", "run_async", "settle"]
