"""Copies the streams of a running cluster as they all were at one moment, and fills new streams from that.

The copy reads each stream's records in order, round after round. Once a round finds that no stream has grown
since the one before, it has every record that existed between the two, which is what a crash would have left.
So that a busy cluster has such a moment, its nodes hold their writes back for the last rounds.

A stream's file is a series of entries: `ENTRY`, the subject and the data. It also has records that were
replaced or purged while the copy was made, which `restore_streams` leaves out.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack
from itertools import count
from pathlib import Path
from struct import Struct
from typing import Any, BinaryIO

from broker.cluster.batch_format import PLAIN
from broker.cluster.commands import Commands
from broker.cluster.connection import HOLD_EVENT, MAX_HOLD_SECONDS, Stored
from broker.cluster.errors import ClusterError
from broker.cluster.queue_storage.blocks import decode_block
from broker.cluster.snapshot import Snapshots
from broker.cluster.streams import Stream
from broker.cluster.tools import archive
from broker.cluster.tools.maintenance import Maintenance
from broker.cluster.tools.resize import first_unsaved_sequence
from broker.runtime.futures import cancel_and_wait, start_task
from broker.runtime.timing import monotonic, sleep

ENTRY = Struct(">QHI")  # the sequence, and the sizes of the subject and the data
PURGED = 0  # the sequence of an entry which says that the subject's earlier records are gone
MAX_ROUNDS = 20  # before the writes are held
MAX_HOLDS = 10
WRITE_RECORDS = 256  # at once
WRITE_BYTES = 2 << 20
FIRST_SEQUENCE_SETTING_FROM = (2, 10, 0)


class StreamCopy:
    def __init__(self, cluster: Maintenance, stream: Stream, file: BinaryIO) -> None:
        self.stream = stream
        self._cluster = cluster
        self._file = file
        self._digest = hashlib.sha256()
        self._subjects: set[str] = set()
        self._sequence = 0  # the file is complete up to here
        self._description: dict[str, Any] = {}

    async def catch_up(self) -> bool:
        """Copy the new records. Return True if there were none."""
        earlier, self._description = self._description, await self.stream.describe_current()
        if earlier and earlier["created"] != self._description["created"]:
            raise ClusterError(f"NATS stream {self.stream.name} was replaced during the backup; try again")
        end = self._description["state"]["last_seq"]
        if end == self._sequence:
            return True
        if end < self._sequence:
            end = (await self.stream.wait_for_bounds(self._sequence)).last
        async for stored in self.stream.read_known(self.stream.subjects, self._sequence + 1, end):
            self._write(stored)
            self._subjects.add(stored.subject)
        self._sequence = end
        return False

    async def note_purges(self) -> None:
        for subject in self._subjects - await self.stream.list_subjects(self.stream.subjects):
            if await self.stream.last(subject, known=self._sequence) is None:
                self._write(Stored(subject, PURGED, b""))

    def _write(self, stored: Stored) -> None:
        subject = stored.subject.encode()
        for part in (ENTRY.pack(stored.sequence, len(subject), len(stored.data)), subject, stored.data):
            self._file.write(part)
            self._digest.update(part)
        self._cluster.progress.advance(len(stored.data))

    def finish(self) -> archive.Snapshot:
        archive.sync_file(self._file)
        config = self._description["config"]
        return archive.Snapshot(
            config, self._description["state"], self._file.tell(), self._digest.hexdigest()
        )


async def copy_streams(cluster: Maintenance, folder: Path) -> dict[str, archive.Snapshot]:
    """Write a file for each stream, and return their descriptions. Raise ClusterError."""
    cluster.progress.begin("saving the streams of the running cluster")
    with ExitStack() as files:
        copies = []
        for stream in cluster.streams.all:
            file = files.enter_context(archive.create_file(archive.snapshot_path(folder, stream.name)))
            copies.append(StreamCopy(cluster, stream, file))
        await _catch_up(copies)
        for copy in copies:
            await copy.note_purges()
        for _ in range(MAX_HOLDS):
            await _catch_up(copies)
            if await _find_still_moment(cluster, copies):
                return {copy.stream.name: copy.finish() for copy in copies}
            await sleep(MAX_HOLD_SECONDS)
    raise ClusterError(
        "the streams kept changing, so the backup would not be consistent; "
        "run the backup on a faster link to NATS"
    )


async def _run_round(copies: list[StreamCopy]) -> bool:
    """Return True if no stream had grown."""
    rounds = [start_task(copy.catch_up()) for copy in copies]
    try:
        return all(await asyncio.gather(*rounds))
    finally:
        await cancel_and_wait(rounds)


async def _catch_up(copies: list[StreamCopy]) -> None:
    """Return when little is left to copy."""
    for _ in range(MAX_ROUNDS):
        started_at = monotonic()
        await _run_round(copies)
        if monotonic() - started_at < MAX_HOLD_SECONDS / 8:
            return


async def _find_still_moment(cluster: Maintenance, copies: list[StreamCopy]) -> bool:
    commands = Commands(cluster.nats, cluster.settings.prefix)
    await commands.send_event(HOLD_EVENT, b"begin")
    deadline = monotonic() + MAX_HOLD_SECONDS
    try:
        while monotonic() < deadline:
            if await _run_round(copies):
                return True
        return False
    finally:
        await commands.send_event(HOLD_EVENT, b"")


# ---- restoring


async def restore_streams(
    cluster: Maintenance, folder: Path, manifest: archive.Manifest, configs: Mapping[Stream, dict[str, Any]]
) -> None:
    """Create and fill the streams. Only the log keeps its sequences, to which the sessions refer."""
    streams = cluster.streams

    def path_of(stream: Stream) -> Path:
        cluster.progress.begin(f"restoring {stream.name}")
        return archive.snapshot_path(folder, stream.name)

    for stream in (streams.shared, streams.state):
        # A record may hold an old sequence of its stream, which has to stay in the past.
        await _create(cluster, stream, configs[stream], manifest.streams[stream.name].state["last_seq"] + 1)
        await _fill(cluster, stream, _latest_records(path_of(stream)))
    await _create(cluster, streams.logs, configs[streams.logs], 1)
    await _fill(cluster, streams.logs, _relinked_blocks(path_of(streams.logs)))

    state = manifest.streams[streams.log.name].state
    snapshot, _ = await Snapshots(streams).read_head()
    first = min(await first_unsaved_sequence(cluster), snapshot.sequence + 1, state["last_seq"] + 1)
    first = max(first, state["first_seq"], 1)
    await cluster.manage("delete", streams.log, {})
    await _create(cluster, streams.log, configs[streams.log], first)
    await _fill(cluster, streams.log, _batches(path_of(streams.log), first))


def _read_entries(path: Path) -> Iterator[Stored]:
    with path.open("rb") as file:
        while header := file.read(ENTRY.size):
            sequence, subject_size, size = ENTRY.unpack(header)
            yield Stored(file.read(subject_size).decode(), sequence, file.read(size))


def _latest_records(path: Path) -> Iterator[Stored]:
    """Yield the last record of each subject, with the sequence 0 because any will do."""
    latest = {stored.subject: stored.sequence for stored in _read_entries(path)}
    for stored in _read_entries(path):
        if stored.sequence == latest[stored.subject] != PURGED:
            yield stored._replace(sequence=0)


def _relinked_blocks(path: Path) -> Iterator[Stored]:
    """Yield the blocks that queues and streams still had, numbered from 1."""
    ends: dict[str, tuple[int, str, int]] = {}  # the sequence, epoch and oldest offset of each last block
    for stored in _read_entries(path):
        if stored.sequence == PURGED:
            del ends[stored.subject]
        else:
            block = decode_block(stored.data)
            ends[stored.subject] = (stored.sequence, block.epoch, block.start.offset)
    previous: dict[str, int] = {}
    sequences = count(1)
    for stored in _read_entries(path):
        if stored.sequence != PURGED and stored.subject in ends:
            last, epoch, oldest = ends[stored.subject]
            block = decode_block(stored.data)
            if stored.sequence == last or (block.epoch == epoch and block.end.offset > oldest):
                block.previous = previous.get(stored.subject, 0)
                previous[stored.subject] = next(sequences)
                yield Stored(stored.subject, previous[stored.subject], block.encode())


def _batches(path: Path, first: int) -> Iterator[Stored]:
    """Yield the log from *first*. An empty batch stands in for one that NATS had lost."""
    for stored in _read_entries(path):
        if stored.sequence >= first:
            yield from (Stored(stored.subject, sequence, PLAIN) for sequence in range(first, stored.sequence))
            yield stored
            first = stored.sequence + 1


async def _create(cluster: Maintenance, stream: Stream, config: dict[str, Any], first: int) -> None:
    """Create an empty stream whose next record gets the sequence *first*."""
    if cluster.nats.server_version >= FIRST_SEQUENCE_SETTING_FROM:
        await cluster.manage("create", stream, config | {"first_seq": first if first > 1 else 0})
    else:
        await cluster.manage("create", stream, config)
        await stream.trim(first)
    if (await stream.bounds()).last != first - 1:
        raise ClusterError(f"NATS stream {stream.name} does not begin at sequence {first}; try again")


async def _fill(cluster: Maintenance, stream: Stream, records: Iterable[Stored]) -> None:
    """Append the records. Raise ClusterError if one that has a sequence gets another."""
    for group in _grouped(records):
        sequences = await asyncio.gather(*(stream.append(each.subject, each.data) for each in group))
        if any(each.sequence not in (0, sequence) for each, sequence in zip(group, sequences, strict=True)):
            raise ClusterError(f"NATS stream {stream.name} has stored records out of order; try again")
        cluster.progress.advance(sum(len(each.data) for each in group))


def _grouped(records: Iterable[Stored]) -> Iterator[list[Stored]]:
    group = []
    size = 0
    for stored in records:
        group.append(stored)
        size += len(stored.data)
        if len(group) == WRITE_RECORDS or size > WRITE_BYTES:
            yield group
            group = []
            size = 0
    yield group
