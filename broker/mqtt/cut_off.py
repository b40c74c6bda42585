"""Accounts for the input that a connection still holds when the broker closes it."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import closing, suppress

from broker.errors import MqttError
from broker.packet.packets import Packet
from broker.packet.reader import PacketReader
from broker.transport.base import Connection

ACKS_AND_PINGS = re.compile(rb"(?:\x40\x02..|\xc0\0)++", re.DOTALL)


def unhandled_packets(data: bytes, connection: Connection, reader: PacketReader) -> Iterator[Packet]:
    """Yield the valid packets in *data* and in the buffers of *connection*, which the caller must close.

    Skip PUBACK and PINGREQ. A flood leaves so many of them that decoding would hold up all other clients.
    """
    data = b"".join([reader.take_partial(), data, *iter(lambda: _read_now(connection), b"")])
    offset = 0
    with suppress(MqttError):
        while offset < len(data):
            if skipped := ACKS_AND_PINGS.match(data, offset):
                offset = skipped.end()
                continue
            packet, offset = reader.decode(data, offset)
            if packet is None:
                return
            yield packet


def _read_now(connection: Connection) -> bytes:
    """Return buffered input, or nothing if `read` would wait."""
    with closing(connection.read()) as reading, suppress(ConnectionError):
        try:
            reading.send(None)
        except StopIteration as done:
            return bytes(done.value)
    return b""
