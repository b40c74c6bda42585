"""Split a byte stream into decoded packets [MQTT5 2.1]."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Final

from broker.errors import MalformedPacket, MqttError, PacketTooLarge, ProtocolError
from broker.packet.codec import check_header, decode_body, read_publish
from broker.packet.connect import read_protocol
from broker.packet.dialect import MQTT_5, dialect_of
from broker.packet.enums import PacketType, Version
from broker.packet.packets import Connect, Packet, Puback, Pubcomp, Pubrec, Pubrel
from broker.packet.wire import TopicNames

__all__ = ["MAXIMUM_PACKET_SIZE", "PacketReader", "Readers", "TopicNames"]

MAXIMUM_PACKET_SIZE: Final = 268_435_460  # bytes, the protocol's own limit: 5 of header and the longest body
PART: Final = 4096  # bytes decoded at a time, rounded up to a whole packet
PIECE: Final = 64 * 1024  # a longer read is processed in slices of this size
SPARE: Final = 16  # readers that are kept for the next client
_PROTOCOL_BYTES: Final = 9  # the longest protocol name with its level
# The whole first byte -> packet class. Nearly all acknowledgements are an identifier and nothing else.
_SHORT_ACKS: Final[dict[int, type[Puback] | type[Pubrec] | type[Pubrel] | type[Pubcomp]]] = {
    0x40: Puback,
    0x50: Pubrec,
    0x62: Pubrel,
    0x70: Pubcomp,
}


class PacketReader:
    """Decodes one peer's bytes and buffers an unfinished packet. Not thread-safe.

    `feed` never raises: it stores the first protocol violation in `error` and ignores further input. The
    buffer holds at most *maximum_packet_size* bytes plus one chunk.
    """

    __slots__ = (
        "_dialect", "_held", "_held_bytes", "_needed", "_version", "apart", "error", "maximum_packet_size",
    )  # fmt: skip

    def __init__(
        self,
        maximum_packet_size: int = MAXIMUM_PACKET_SIZE,
        strict: bool = True,
        names: TopicNames | None = None,
        from_client: bool = True,
    ) -> None:
        """Share *names* across the broker. A reader of a server's packets starts with MQTT 5."""
        names = TopicNames(strict) if names is None else names
        self.maximum_packet_size = maximum_packet_size
        self.error: MqttError | None = None
        self.apart = -1  # the packet type that `parts` does not pass to its `take` callback
        self._dialect = dialect_of(MQTT_5, strict, from_client, names)
        self._version: Version | None = None if from_client else MQTT_5
        self._held: list[bytes] = []  # in pieces, because many growing buffers would fragment the heap
        self._held_bytes = 0
        self._needed = 0  # total size of the buffered packet, or 0 if unknown

    @property
    def version(self) -> Version | None:
        """The peer's protocol version, or None until it has been read from CONNECT."""
        return self._version

    @version.setter
    def version(self, version: Version | None) -> None:
        if version is not self._version:
            old = self._dialect
            self._dialect = dialect_of(version or MQTT_5, old.strict, old.from_client, old.names)
            self._version = version

    @property
    def partial(self) -> int:
        """The number of buffered bytes of an unfinished packet."""
        return self._held_bytes

    def take_partial(self) -> bytes:
        """Remove and return the buffered bytes."""
        held = b"".join(self._held)
        self.discard()
        return held

    def hold(self, beginning: bytes, needed: int = 0) -> None:
        """Hold the *beginning* of a packet, as if it had been fed. Decoding resumes at *needed* bytes."""
        held = self._held
        if held and len(held[-1]) < PART:  # a piece for each byte would take far more than its size
            held[-1] += beginning
        elif beginning:
            held.append(bytes(beginning))
        self._held_bytes += len(beginning)
        self._needed = needed

    def join(self, data: bytes) -> bytes:
        """Return the held bytes followed by *data*. If those are too few, hold them and return nothing."""
        if not self._held:
            return data
        self.hold(data, self._needed)
        return b"" if self._held_bytes < self._needed else self.take_partial()

    def discard(self) -> None:
        """Release the buffered bytes."""
        self._held.clear()
        self._held_bytes = 0

    def feed(self, data: bytes) -> list[Packet]:
        """Return the packets that *data* completes, or [] after an error. The total cost is linear."""
        return [packet for packets in self.parts(data) for packet in packets]

    def parts(self, data: bytes, take: Callable[[bytes], bytes] | None = None) -> Iterator[list[Packet]]:
        """Like `feed`, but yield short, non-empty lists. The caller must exhaust the iterator.

        After each list, *take* receives a copy of up to PIECE remaining bytes and returns those still to be
        decoded. It is skipped if the next packet has the type `apart`.
        """
        if len(data) > PIECE:
            for at in range(0, len(data), PIECE):
                yield from self.parts(data[at : at + PIECE], take)
            return
        data = self.join(data)
        at, size = 0, len(data)
        while at < size and self.error is None:
            packets: list[Packet] = []
            try:
                at = self._read(data, at, packets)
            except MqttError as error:
                self.error = error
                self.discard()
            if packets:
                yield packets
            if take is not None and at < size and data[at] >> 4 != self.apart and self.error is None:
                data = take(data[at:])
                at, size = 0, len(data)

    def _read(self, data: bytes, at: int, packets: list[Packet]) -> int:
        """Append the next complete packets, hold an unfinished one, and return the next offset."""
        stop = min(len(data), at + PART)
        while at < stop:
            packet, end = self.decode(data, at)
            if packet is None:
                self.hold(data[at:], end - at)
                return len(data)
            packets.append(packet)
            at = end
        return at

    def decode(self, data: bytes, at: int) -> tuple[Packet | None, int]:
        """Return the packet at offset *at*, and the offset of its end. Raise MqttError.

        If the packet is incomplete, return None and the size that *data* must reach before another try.
        Only CONNECT changes the reader, so connected clients of one protocol version can share it.
        """
        size = len(data)
        first = data[at]
        if self._version is None and first >> 4 != PacketType.CONNECT:
            raise ProtocolError("first packet is not CONNECT")
        start = at + 2
        if start > size:
            return None, start
        length = data[at + 1]
        if length > 0x7F:
            if start < size and 0 < data[start] < 0x80:  # the common two-byte length
                length = length & 0x7F | data[start] << 7
                start += 1
            else:
                length, start = _read_length(data, at + 1)
                if length < 0:
                    return None, size + 1
                if not data[start - 1]:
                    self._check_padding()
        end = start + length
        if end - at > self.maximum_packet_size:
            check_header(first >> 4, first & 0x0F, self._dialect)
            self._refuse_size(data[start : start + _PROTOCOL_BYTES], length)
            return None, size + 1
        if end > size:
            return None, end
        if first & 0xF0 == 0x30:
            return read_publish(first, data, start, end, self._dialect), end
        if length == 2 and first in _SHORT_ACKS:
            packet_id = data[start] << 8 | data[start + 1]
            if packet_id == 0:
                raise ProtocolError("packet identifier must not be 0")
            return _SHORT_ACKS[first](packet_id), end
        if first & 0xF0 == 0x10:
            connect = self._read_connect(first, data[start:end])
            if not data[start - 1]:
                self._check_padding()  # only now is the version known
            return connect, end
        return decode_body(first >> 4, first & 0x0F, data[start:end], self._dialect), end

    def _check_padding(self) -> None:
        """Refuse a Remaining Length with spare bytes in MQTT 5 [MQTT-1.5.5-1]. MQTT 3 has no such rule."""
        if self._version == MQTT_5:
            raise MalformedPacket("remaining length is longer than needed")

    def _read_connect(self, first: int, body: bytes) -> Packet:
        if self._dialect.from_client and self._version is not None:
            raise ProtocolError("second CONNECT")
        try:
            packet = decode_body(PacketType.CONNECT, first & 0x0F, body, self._dialect)
        except MqttError:
            if self._dialect.from_client:
                self.version = read_protocol(body)[0]  # the refusal needs it
            raise
        assert isinstance(packet, Connect)
        self.version = packet.version
        return packet

    def _refuse_size(self, beginning: bytes, length: int) -> None:
        """Raise PacketTooLarge. For CONNECT, wait for the version, so that MQTT 5 gets a Reason Code."""
        if self._version is None:
            if len(beginning) < min(length, _protocol_bytes(beginning)):
                return
            with suppress(MqttError):
                self.version = read_protocol(beginning)[0]
        raise PacketTooLarge(f"packet is larger than {self.maximum_packet_size} bytes")


class Readers:
    """A pool of PacketReaders. A client needs its own only for CONNECT and for an unfinished packet."""

    def __init__(self, maximum_packet_size: int, names: TopicNames, apart: int = -1) -> None:
        """*apart* sets `PacketReader.apart` on each reader."""
        self.names = names
        self._apart = apart
        self._maximum_packet_size = maximum_packet_size
        self._spare: list[PacketReader] = []

    def take(self, version: Version | None) -> PacketReader:
        """Return a reader for *version*, which is None before CONNECT."""
        if not self._spare:
            self._spare.append(PacketReader(self._maximum_packet_size, self.names.strict, self.names))
            self._spare[-1].apart = self._apart
        reader = self._spare.pop()
        reader.version = version
        return reader

    def give(self, reader: PacketReader) -> bool:
        """Return *reader* to the pool, or return False if it still holds bytes or an error."""
        if reader.partial or reader.error is not None:
            return False
        if len(self._spare) < SPARE:
            self._spare.append(reader)
        return True


def _protocol_bytes(beginning: bytes) -> int:
    """Return the size of a CONNECT's Protocol Name and Level, or 2 if the name is too long for MQTT."""
    name = int.from_bytes(beginning[:2], "big")
    return name + 3 if name + 3 <= _PROTOCOL_BYTES else 2


def _read_length(data: bytes, at: int) -> tuple[int, int]:
    """Return the Remaining Length, or -1 if it is incomplete, and the next offset [MQTT5 2.1.4]."""
    length = 0
    for index, byte in enumerate(data[at : at + 4]):
        length |= (byte & 0x7F) << 7 * index
        if byte < 0x80:
            return length, at + index + 1
    if len(data) >= at + 4:
        raise MalformedPacket("remaining length of more than four bytes")
    return -1, at
