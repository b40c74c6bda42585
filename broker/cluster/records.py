"""Named values with conditional writes, and the copy of the shared ones that every node keeps.

A record holds a format version, a random write ID, the name and the value. An empty value is a tombstone.
"""

from __future__ import annotations

import logging
import os
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Mapping
from struct import Struct
from typing import NamedTuple

from broker.cluster.connection import Stored
from broker.cluster.errors import ClusterError
from broker.cluster.follower import Follower
from broker.cluster.streams import Stream, name_hash
from broker.runtime.timing import sleep

log = logging.getLogger("broker.cluster")

FORMAT_VERSION = 1
HEADER = Struct(">B8sI")  # format version, write ID, length of the name
TOMBSTONE_SECONDS = 3600


class Record(NamedTuple):
    name: str
    value: bytes  # empty if the record is absent or deleted
    sequence: int  # the `expect` argument of the next write


def _decode(stored: Stored) -> Record:
    data = stored.data
    if len(data) < HEADER.size or data[0] != FORMAT_VERSION:
        raise ClusterError(f"NATS record {stored.subject} has an unknown format; upgrade this node")
    end = HEADER.size + HEADER.unpack_from(data)[2]
    return Record(data[HEADER.size : end].decode(), data[end:], stored.sequence)


class Records:
    """The values in one stream, by kind and name. A kind is a lowercase word, and a name is any text."""

    def __init__(self, stream: Stream) -> None:
        self._stream = stream

    def _subject(self, kind: str, name: str) -> str:
        return self._stream.subject(f"{kind}.{name_hash(name)}")

    def max_value_bytes(self, name: str) -> int:
        return self._stream.nats.max_bytes - HEADER.size - len(name.encode())

    async def get(self, kind: str, name: str, known: int = 0) -> Record:
        """Return the record. Pass a sequence that it is *known* to have had, to rule out an older one."""
        stored = await self._stream.last(self._subject(kind, name), is_bulk=False, known=known)
        return Record(name, b"", 0) if stored is None else _decode(stored)

    async def put(
        self, kind: str, name: str, value: bytes, expect: int | None = None, append_id: str = ""
    ) -> int:
        """Return the new sequence. Raise WriteConflict if *expect* is given and is not the current one."""
        encoded_name = name.encode()
        header = HEADER.pack(FORMAT_VERSION, os.urandom(8), len(encoded_name))
        data = header + encoded_name + value
        return await self._stream.append(self._subject(kind, name), data, expect, append_id)

    async def delete(self, kind: str, name: str, expect: int | None = None) -> int:
        return await self.put(kind, name, b"", expect)

    async def scan(self, kind: str, skips_newer: bool = False) -> AsyncIterator[Record]:
        """Yield the existing records. One that is rewritten meanwhile may come twice.

        With *skips_newer* it may be left out instead, and the scan ends however fast records are written.
        """
        subject = self._stream.subject(f"{kind}.*")
        end = (await self._stream.bounds()).last
        ranges = [self._stream.read_known(subject, 1, end)]
        if not skips_newer:
            ranges.append(self._stream.read(subject, end + 1))
        for records in ranges:
            async for stored in records:
                record = _decode(stored)
                if record.value:
                    yield record

    async def purge_tombstones_forever(self, is_responsible: Callable[[], bool]) -> None:
        """Remove the tombstones that every node has had time to see."""
        start = 1
        while True:
            end = (await self._stream.bounds()).last
            await sleep(TOMBSTONE_SECONDS)
            if is_responsible():
                async for stored in self._stream.read(self._stream.subject("*.*"), start, end):
                    if not _decode(stored).value:
                        await self._stream.purge(stored.subject, stored.sequence + 1)
                start = end + 1


class SharedRecords(Records):
    """Records of which this node keeps an up-to-date copy."""

    def __init__(self, stream: Stream) -> None:
        super().__init__(stream)
        self.follower = Follower(stream, self._apply, replaces_records=True)
        self._copies: defaultdict[str, dict[str, Record]] = defaultdict(dict)
        self._watchers: defaultdict[str, list[Callable[[Record], None]]] = defaultdict(list)
        self._uncopied_kinds: set[str] = set()
        self._unconfirmed: set[tuple[str, str]] = set()  # kinds and names from before the current `load`

    def watch(self, kind: str, callback: Callable[[Record], None], keep_copy: bool = True) -> None:
        """Call *callback* for each change in stream order, and for each record whenever the node joins."""
        self._watchers[kind].append(callback)
        if not keep_copy:
            self._uncopied_kinds.add(kind)

    def copy(self, kind: str) -> Mapping[str, Record]:
        """Return a live view of the existing records by name."""
        return self._copies[kind]

    async def catch_up(self) -> None:
        """Wait until the copy has every change that was stored before this call."""
        await self.follower.catch_up()

    async def reach(self, sequence: int) -> None:
        await self.follower.reach(sequence)

    async def load(self) -> None:
        """Read all records, and follow the stream until the lease ends."""
        self._unconfirmed = {(kind, name) for kind, copy in self._copies.items() for name in copy}
        self.follower.start(0)
        await self.catch_up()
        while self._unconfirmed:  # their tombstones were purged while this node was away
            kind, name = self._unconfirmed.pop()
            self._update(kind, Record(name, b"", 0))

    async def _apply(self, stored: Stored) -> None:
        kind = stored.subject.split(".")[2]
        record = _decode(stored)
        self._unconfirmed.discard((kind, record.name))
        self._update(kind, record)

    def _update(self, kind: str, record: Record) -> None:
        if not record.value:
            self._copies[kind].pop(record.name, None)
        elif kind not in self._uncopied_kinds:
            self._copies[kind][record.name] = record
        for callback in self._watchers[kind]:
            try:
                callback(record)
            except Exception:
                log.exception("cannot apply the shared %s record %.100r", kind, record.name)
