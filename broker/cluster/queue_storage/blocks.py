"""The stored form of a log: one block for each write.

A block is `HEADER`, the log's name, the writer's node ID, one `RELEASE` for each QoS 2 message, and a chunk
in the format of the local store. It repeats the whole state of the log, so the last block is enough to join.
"""

from __future__ import annotations

import os
import struct
import zlib
from dataclasses import dataclass, field

from broker.queues.names import QUEUE
from broker.store.base import LogPoint
from broker.store.chunks import CHECKSUM, CHUNK_HEADER, Record, decode_chunk

FORMAT_VERSION = 1
# Version, deleted, a random write ID, epoch, defined_at, previous, start, end, and three lengths.
HEADER = struct.Struct("<B?8s8sdq3q3qHHH")
RELEASE = struct.Struct("<16sq")  # the hash of a release ID, and the offset of its message
TIMESTAMP = struct.Struct("<q")  # the first field of an encoded record
BLOCK_OVERHEAD_BYTES = 256  # at most, without the name and the releases


@dataclass(slots=True)
class Block:
    name: str
    epoch: str
    defined_at: float
    start: LogPoint  # the oldest record of the log; for a stream, with the time of the newest lost message
    end: LogPoint  # the next offset and position, and the last timestamp
    is_deleted: bool = False
    previous: int = 0  # the stream sequence of the log's preceding block
    writer: str = ""
    releases: dict[bytes, int] = field(default_factory=dict)
    chunk: bytes = b""

    def set_records(self, encoded: list[bytes]) -> None:
        """Put the records at the end of the log. Timestamps are raised so that they never decrease."""
        offset, position, last_ms = self.end
        parts = [CHUNK_HEADER.pack(offset, position)]
        for record in encoded:
            last_ms = max(last_ms, TIMESTAMP.unpack_from(record)[0])
            parts += (TIMESTAMP.pack(last_ms), record[TIMESTAMP.size :])
            if offset == self.start.offset and self.name.startswith(QUEUE):
                self.start = LogPoint(offset, position, last_ms)
            offset += 1
            position += len(record)
        body = b"".join(parts)
        self.chunk = CHECKSUM.pack(zlib.crc32(body)) + body
        self.end = LogPoint(offset, position, last_ms)

    def records(self, clock_offset: float) -> list[Record]:
        return decode_chunk(self.chunk, clock_offset) if self.chunk else []

    def reaches(self, point: LogPoint) -> bool:
        """Return False if this block and all earlier ones end before *point*."""
        offset, position, last_ms = self.end
        return offset > point.offset and position > point.position and last_ms >= point.timestamp_ms

    def encode(self) -> bytes:
        name = self.name.encode()
        writer = self.writer.encode()
        identity = (os.urandom(8), bytes.fromhex(self.epoch), self.defined_at, self.previous)
        lengths = (len(name), len(writer), len(self.releases))
        header = HEADER.pack(FORMAT_VERSION, self.is_deleted, *identity, *self.start, *self.end, *lengths)
        releases = (RELEASE.pack(*each) for each in self.releases.items())
        return b"".join((header, name, writer, *releases, self.chunk))


def decode_block(data: bytes) -> Block:
    """Raise ValueError if *data* is not a block."""
    if len(data) < HEADER.size or data[0] != FORMAT_VERSION:
        raise ValueError(f"not a log block of format {FORMAT_VERSION}")
    _, is_deleted, _, epoch, defined_at, previous, *numbers = HEADER.unpack_from(data)
    name_size, writer_size, release_count = numbers[6:]
    writer_at = HEADER.size + name_size
    releases_at = writer_at + writer_size
    chunk_at = releases_at + release_count * RELEASE.size
    if chunk_at > len(data):
        raise ValueError("truncated log block")
    return Block(
        data[HEADER.size : writer_at].decode(),
        epoch.hex(),
        defined_at,
        LogPoint(*numbers[:3]),
        LogPoint(*numbers[3:6]),
        is_deleted,
        previous,
        data[writer_at:releases_at].decode(),
        dict(RELEASE.iter_unpack(data[releases_at:chunk_at])),
        data[chunk_at:],
    )
