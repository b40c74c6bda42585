"""Opens the message log: takes its lock, chooses the epoch and recovers unclosed segments."""

from __future__ import annotations

import json
import logging
import os
import zlib
from pathlib import Path
from typing import BinaryIO, NamedTuple

from broker.errors import ConfigError
from broker.message_log.line import is_intact, offset_of
from broker.message_log.names import (
    FILE_MODE,
    KINDS,
    ClosedSegment,
    OpenSegment,
    closed_folder,
    hour_folder,
    open_folder,
    open_segment,
)
from broker.message_log.segment import GZIP_WBITS, PART_SUFFIX, READ_BYTES, leftovers, make_folder, publish
from broker.runtime.system import is_out_of_space, open_file, sync_file, sync_folder, try_lock

log = logging.getLogger("broker.log")

VERSION = "v1"


def lock(root: Path, node: str) -> int:
    """Lock the log of *node* until the returned descriptor is closed.

    Raise ConfigError if another process holds the lock, or if *root* has only logs of other versions.
    """
    others = [path.name for path in root.glob("v*") if path.name != VERSION] if root.is_dir() else []
    if others and not (root / VERSION).is_dir():
        raise ConfigError(f"message log {root}: has {', '.join(others)}, and this broker writes {VERSION}")
    make_folder(root / VERSION)
    file = open_file(root / VERSION / f"lock.{node}", os.O_RDWR | os.O_CREAT, FILE_MODE)
    try:
        if not try_lock(file):
            raise ConfigError(
                f"message log {root}: another broker writes it as node {node!r}: give this one another "
                "message_log.node or another message_log.path"
            )
    except BaseException:
        os.close(file)
        raise
    return file


def take_epoch(root: Path, node: str, now: float) -> int:
    """Choose the next epoch and store it. May raise OSError."""
    epoch = next_epoch(root, node, now)
    record_epoch(root, node, epoch)
    return epoch


def next_epoch(root: Path, node: str, now: float) -> int:
    """Return the epoch that begins now: higher than the last one, and at least the Unix time *now*.

    Using the time keeps it above the epochs of a folder that was wiped. May raise OSError.
    """
    path = root / VERSION / f"epoch.{node}"
    try:
        last = int(path.read_text())
    except FileNotFoundError:
        last = 0
    except ValueError:
        last = 0
        log.error("%s does not contain a number; taking the epoch from the clock", path)
    seen = (name.epoch for kind in KINDS for _, name in leftovers(open_folder(root, kind), node))
    return max(last + 1, max(seen, default=0) + 1, int(now))


def record_epoch(root: Path, node: str, epoch: int) -> None:
    """Store *epoch*, which must happen before its first segment is written. May raise OSError."""
    path = root / VERSION / f"epoch.{node}"
    part = path.with_name(path.name + ".part")
    with open(part, "wb", opener=_private) as file:
        file.write(b"%d\n" % epoch)
        file.flush()
        sync_file(file.fileno())
    os.replace(part, path)
    sync_folder(path.parent)


class Recovered(NamedTuple):
    """The result of recovering one unclosed segment."""

    kind: str
    name: OpenSegment
    records: int
    torn: int  # bytes that were cut off


def recover(root: Path, node: str, gz: bool) -> list[Recovered]:
    """Publish the intact prefix of each segment that *node* left open, and move the rest to `torn/`.

    Synced lines are never cut. After an OSError or a crash at any point, this can be repeated.
    """
    found = []
    for kind in KINDS:
        folder = open_folder(root, kind)
        make_folder(folder)
        for part in folder.glob(f"{node}.*{PART_SUFFIX}"):
            if open_segment(part.name.removesuffix(PART_SUFFIX)):
                part.unlink()
        for path, name in leftovers(folder, node):
            found.append(_recover(root, kind, path, name, gz))
    return found


class Prefix(NamedTuple):
    """The intact lines at the beginning of a file."""

    size: int  # bytes
    records: int
    crc: int
    at: int  # the time of the first record


def find_intact_prefix(file: BinaryIO, first: int) -> Prefix:
    """Measure the leading lines that match their checksums and are numbered from *first*."""
    size = count = crc = at = 0
    for line in file:
        if not is_intact(line) or offset_of(line) != first + count:
            break
        if not count:
            at = json.loads(line)["ts"]
        crc = zlib.crc32(line, crc)
        size += len(line)
        count += 1
    return Prefix(size, count, crc, at)


def _recover(root: Path, kind: str, path: Path, name: OpenSegment, gz: bool) -> Recovered:
    with path.open("rb") as file:
        prefix = find_intact_prefix(file, name.first)
    torn = path.stat().st_size - prefix.size
    if torn:
        _keep_torn(root, kind, path, prefix.size)
    if not prefix.records:
        path.unlink()
        sync_folder(path.parent)
        return Recovered(kind, name, 0, torn)
    with path.open("r+b") as file:
        file.truncate(prefix.size)
        sync_file(file.fileno())
    last = name.first + prefix.records - 1
    closed = ClosedSegment(name.node, name.epoch, name.first, last, prefix.crc)
    compressed = closed._replace(gz=True)
    folder = hour_folder(root, kind, prefix.at)
    if (folder / compressed.name).exists() or (folder / closed.name).exists():
        path.unlink()  # its writer crashed after publishing it
        sync_folder(path.parent)
    elif gz and _try_compress(path, part := path.with_name(path.name + PART_SUFFIX)):
        publish(root, kind, part, compressed, prefix.at, opened=path)
    else:
        publish(root, kind, path, closed, prefix.at)
    return Recovered(kind, name, prefix.records, torn)


def _keep_torn(root: Path, kind: str, path: Path, start: int) -> None:
    """Copy the bytes of *path* from *start* on to `torn/`, for inspection."""
    folder = root / VERSION / "torn"
    make_folder(folder)
    kept = folder / f"{kind}.{path.name}.{start}"
    with path.open("rb") as file, open(kept, "wb", opener=_private) as copy:
        file.seek(start)
        while data := file.read(READ_BYTES):
            copy.write(data)
        copy.flush()
        sync_file(copy.fileno())
    sync_folder(folder)
    log.warning("%s: the end was torn: %d bytes are in %s now", path, kept.stat().st_size, kept)


def _try_compress(source: Path, target: Path) -> bool:
    """Return False if the volume has no room for *target*. The plain file serves as well."""
    try:
        compress_file(source, target)
    except OSError as error:
        if not is_out_of_space(error):
            raise
        target.unlink(missing_ok=True)
        return False
    return True


def compress_file(source: Path, target: Path) -> None:
    """Compress *source* into *target*, and sync that."""
    compressor = zlib.compressobj(1, zlib.DEFLATED, GZIP_WBITS)
    with source.open("rb") as file, open(target, "wb", opener=_private) as copy:
        while data := file.read(READ_BYTES):
            copy.write(compressor.compress(data))
        copy.write(compressor.flush())
        copy.flush()
        sync_file(copy.fileno())


def _private(path: str, flags: int) -> int:
    return open_file(path, flags, FILE_MODE)


def prepare(root: Path, node: str) -> None:
    """Create the folders that consumers expect."""
    for kind in KINDS:
        make_folder(open_folder(root, kind))
        make_folder(closed_folder(root, kind))
    make_folder(root / VERSION / "consumers")
