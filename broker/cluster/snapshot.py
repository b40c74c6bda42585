"""The stored form of the retained messages: a snapshot, and the entries of the log after it.

A snapshot is a stream of entries, cut into pages, and a head that names the pages and a sequence of the log.
It may contain changes from after that sequence, because applying an entry again is harmless. A writer

1. enters a new series of pages into the head, by compare-and-set, which makes other writers wait;
2. writes those pages;
3. makes them the current ones, by compare-and-set, and deletes all others.

A reader that misses a page starts again. `read_retained` and `replace_retained` need no running node.
"""

from __future__ import annotations

import json
import logging
import secrets
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from typing import NamedTuple

from broker.cluster.batch_format import EMPTY_BATCH, kept_entries, read_index
from broker.cluster.entries import HEADER_BYTES, entry_end, has_payload, topic_of
from broker.cluster.errors import ClusterError, WriteConflict
from broker.cluster.records import Records
from broker.cluster.streams import NatsStreams
from broker.runtime.timing import monotonic, sleep

log = logging.getLogger("broker.cluster")

KIND = "snapshot"
NAME = "retained"
MAX_PAGE_BYTES = 128 << 10
ABANDONED_AFTER_SECONDS = 5.0  # without a new page
WARN_AFTER_ATTEMPTS = 3
POLL_SECONDS = 0.02

Changes = list[tuple[str, bytes]]  # topics and their entries


class Head(NamedTuple):
    """The value of the snapshot's record."""

    sequence: int = -1  # of the log; negative until the first snapshot is complete
    series: str = ""
    pages: int = 0
    size: int = 0  # bytes
    next_series: str = ""  # is being written


class Snapshots:
    """Calls `on_progress` for each page or record that it reads or writes."""

    def __init__(self, streams: NatsStreams) -> None:
        self._log = streams.log
        self._state = streams.state
        self._records = Records(streams.state)
        self.latest = Head()  # that this process has seen
        self.on_progress: Callable[[], None] = lambda: None

    async def read_head(self) -> tuple[Head, int]:
        """Return the head, and the `expect` argument for replacing it."""
        record = await self._records.get(KIND, NAME)
        self.latest = Head(**json.loads(record.value)) if record.value else Head()
        return self.latest, record.sequence

    async def _put_head(self, head: Head, expect: int) -> int:
        version = await self._records.put(KIND, NAME, json.dumps(head._asdict()).encode(), expect)
        self.latest = head
        return version

    def _subject(self, series: str, page: object) -> str:
        return self._state.subject(f"retained.{series}.{page}")

    # ---- reading

    async def load(self, clear: Callable[[], None], apply: Callable[[Changes, int, int], None]) -> int:
        """Read the snapshot and the later log, and return the sequence up to which they are complete.

        *apply* gets the changes of each page or record, then the record's sequence and size, or zeros.
        """
        attempt = 0
        while True:
            attempt += 1
            if attempt % WARN_AFTER_ATTEMPTS == 0:
                log.warning("the log is trimmed faster than the retained messages load (cluster.log_bytes)")
            clear()
            head, version = await self.read_head()
            bounds = await self._log.bounds()
            if head.sequence > bounds.last:  # the answer may be outdated
                end = await self._log.append(self._log.subjects, EMPTY_BATCH)
                bounds = (await self._log.wait_for_bounds(end))._replace(last=end)
            try:
                if head.sequence > bounds.last:  # NATS has lost the log or its end, and will reuse sequences
                    await self._put_head(head._replace(sequence=bounds.last, next_series=""), version)
                    continue
                async for changes in self._read_pages(head):
                    apply(changes, 0, 0)
            except (LookupError, WriteConflict):
                if (await self.read_head())[1] == version:
                    raise ClusterError(
                        f"a page of the retained messages is missing from NATS stream {self._state.name}; "
                        f"restore a backup, or purge {self._state.subject(KIND)}.* to start without them"
                    ) from None
                continue
            first = max(head.sequence, 0) + 1
            missing = bounds.last + 1 - first
            async for stored in self._log.read_known(self._log.subjects, first, bounds.last):
                missing -= 1
                apply(kept_entries(stored.data, read_index(stored.data)), stored.sequence, len(stored.data))
                self.on_progress()
            if not missing:
                return bounds.last
            if (await self.read_head())[0].sequence == head.sequence:
                log.error(
                    "%d batches are missing from NATS stream %s, so retained messages may be out of date",
                    missing,
                    self._log.name,
                )
                return bounds.last

    async def _read_pages(self, head: Head) -> AsyncIterator[Changes]:
        """Raise LookupError if a page is missing."""
        data = b""
        for number in range(head.pages):
            page = await self._state.last(self._subject(head.series, number))
            if page is None:
                raise LookupError(number)
            data += page.data
            changes = []
            start = 0
            while start + HEADER_BYTES <= len(data) and (end := entry_end(data, start)) <= len(data):
                changes.append((topic_of(data, start), data[start:end]))
                start = end
            data = data[start:]
            self.on_progress()
            yield changes

    # ---- writing

    async def write(self, sequence: int, entries: Iterable[bytes], changed_at: int | None = None) -> bool:
        """Store the retained messages as of *sequence*. Return False if another writer has come first.

        If the present snapshot covers *changed_at*, the sequence of the latest change, only the head moves.
        """
        head, version = await self.read_head()
        if head.next_series and not await self._is_abandoned(head, version):
            return False
        if head.sequence > sequence:
            return False
        try:
            if changed_at is not None and changed_at <= head.sequence:
                new_head = head._replace(sequence=sequence, next_series="")
            else:
                series = secrets.token_hex(8)
                version = await self._put_head(head._replace(next_series=series), version)
                if head.next_series:
                    await self._delete_other_pages(head.series, version)
                new_head = Head(sequence, series, *await self._write_pages(series, entries))
            version = await self._put_head(new_head, version)
        except WriteConflict:
            return False
        await self._delete_other_pages(new_head.series, version)
        return True

    async def _is_abandoned(self, head: Head, version: int) -> bool:
        """Wait until another writer has changed the head, or has stopped adding pages."""
        pages = None
        while (found := await self._state.list_subjects(self._subject(head.next_series, "*"))) != pages:
            pages = found
            self.on_progress()
            deadline = monotonic() + ABANDONED_AFTER_SECONDS
            while monotonic() < deadline:
                await sleep(POLL_SECONDS)
                if (await self.read_head())[1] != version:
                    return False
        self.on_progress()
        return True

    async def _write_pages(self, series: str, entries: Iterable[bytes]) -> tuple[int, int]:
        """Return the number of pages and of bytes."""
        count = 0
        size = 0
        for page in _cut(entries, min(MAX_PAGE_BYTES, self._state.nats.max_bytes)):
            await self._state.append(self._subject(series, count), page)
            count += 1
            size += len(page)
            self.on_progress()
        return count, size

    async def _delete_other_pages(self, series: str, version: int) -> None:
        """Delete the other series, up to the head's own *version*. Their writers can no longer succeed."""
        subjects = await self._state.list_subjects(self._subject("*", "*"))
        for other in {subject.split(".")[-2] for subject in subjects} - {series}:
            await self._state.purge(self._subject(other, "*"), version, must_free_room=True)


def _cut(parts: Iterable[bytes], size: int) -> Iterator[bytes]:
    """Yield the concatenation of *parts* in pieces of *size* bytes."""
    buffer = bytearray()
    for part in parts:
        buffer += part
        while len(buffer) >= size:
            yield bytes(buffer[:size])
            del buffer[:size]
    if buffer:
        yield bytes(buffer)


async def read_retained(streams: NatsStreams) -> dict[str, bytes]:
    """Return the entry of each retained message by topic, for `Codec.decode`. Some may have expired."""
    entries: dict[str, bytes] = {}
    await Snapshots(streams).load(entries.clear, lambda changes, *_: entries.update(changes))
    return {topic_name: entry for topic_name, entry in entries.items() if has_payload(entry)}


async def replace_retained(streams: NatsStreams, entries: Iterable[bytes]) -> None:
    """Make these results of `Codec.encode` the only retained messages. All nodes must be stopped."""
    if not await Snapshots(streams).write((await streams.log.bounds()).last, entries):
        raise ClusterError("a node has changed the retained messages meanwhile; stop all nodes and try again")
