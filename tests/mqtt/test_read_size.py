"""The memory budget does not count unhandled input, so the broker reads less at once as the budget fills."""

import os
import select

import pytest

from broker import Broker, Capacity, Config
from broker.packet.packets import Pingresp
from broker.transport import epoll
from broker.transport.base import READ_BYTES
from tests.conformance import wire
from tests.mqtt.attempts import port_of
from tests.support.peer import SocketPeer, run_async

PING = wire.pingreq()
FULL_READ = wire.publish("t", bytes(READ_BYTES - 10)) + PING


@pytest.mark.skipif(not hasattr(select, "epoll"), reason="only the epoll engine has long reads")
@run_async
async def test_fast_publisher_gets_long_reads_unless_memory_is_short(monkeypatch, no_time_slice):
    sizes = []

    def read(descriptor, size):
        """Turn a PINGREQ into a full read, which the kernel does not promise for any amount of input."""
        data = os.read(descriptor, size)
        if data != PING:
            return data
        sizes.append(size)
        return FULL_READ

    async def next_read_size():
        publisher.send_raw(PING)
        await publisher.expect(Pingresp)
        return sizes[-1]

    async def define_aliases(topic_name):
        for alias in range(1, 56):
            other.send_raw(wire.publish(topic_name, properties=wire.alias(alias)))
        await other.publish("done", b"", 1)

    monkeypatch.setattr(epoll, "read", read)
    config = Config(capacity=Capacity(maximum_bytes=4 << 20))
    async with Broker(config, listen="tcp://127.0.0.1:0") as broker:
        publisher, other = [await SocketPeer.open(port_of(broker)) for _ in range(2)]
        await publisher.connect("publisher")
        await other.connect("other")
        await define_aliases("short")
        assert await next_read_size() == READ_BYTES == len(FULL_READ)
        assert await next_read_size() == epoll.LONG_READ_BYTES
        await define_aliases("x" * 60_000)  # four fifths of the budget
        assert [await next_read_size() for _ in range(2)] == [READ_BYTES, READ_BYTES]
        await define_aliases("short")
        assert await next_read_size() == epoll.LONG_READ_BYTES
        publisher.drop()
        other.drop()
