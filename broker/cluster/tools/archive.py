"""The format of a backup: a folder with a file for each stream, and a manifest.

In format 1 the files are JetStream's snapshots. In format 2, of a running cluster, they are the lists of
records that `live_copy.py` describes. The manifest is written last, so a folder without one is an
incomplete backup.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

from broker.cluster.errors import ClusterError
from broker.cluster.tools.progress import Progress
from broker.runtime import system

SNAPSHOTS_FORMAT = 1
RECORDS_FORMAT = 2
MANIFEST = "backup.json"
PARTIAL_MANIFEST = "backup.json-part"
SUFFIX = ".snapshot"
READ_BYTES = 1 << 20


class Snapshot(NamedTuple):
    """Describes the file of one stream."""

    config: dict[str, Any]  # as JetStream reported them
    state: dict[str, Any]
    size: int
    sha256: str


class Manifest(NamedTuple):
    format: int
    prefix: str
    created: str
    pybroker: str
    nats_server: str
    streams: dict[str, Snapshot]  # by name


@contextlib.contextmanager
def translate_file_errors(folder: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise ClusterError(f"{error.filename or folder}: {error.strerror or error}") from None


def _digest(fields: dict[str, Any]) -> str:
    return hashlib.sha256(json.dumps(fields, sort_keys=True).encode()).hexdigest()


def snapshot_path(folder: Path, stream_name: str) -> Path:
    return folder / f"{stream_name}{SUFFIX}"


def create_file(path: Path) -> BinaryIO:
    """Open an empty file that only its owner can read."""
    return open(system.open_file(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb")


def sync_file(file: BinaryIO) -> None:
    file.flush()
    system.sync_file(file.fileno())


@contextlib.contextmanager
def begin_backup(folder: Path, stream_names: list[str]) -> Iterator[None]:
    """Create and lock the folder. Raise ClusterError if it holds anything but an incomplete backup."""
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    others = set(os.listdir(folder)) - {"lost+found"}
    if PARTIAL_MANIFEST in others:
        others -= {PARTIAL_MANIFEST, *(name + SUFFIX for name in stream_names)}
    if others:
        content = "a backup" if MANIFEST in others else "other files"
        raise ClusterError(f"{folder} already contains {content}; choose a new folder")
    with create_file(folder / PARTIAL_MANIFEST) as lock:
        if not system.try_lock(lock.fileno()):
            raise ClusterError(f"{folder} is in use by another backup; choose a new folder")
        yield


def finish_backup(folder: Path, manifest: Manifest) -> None:
    streams = {name: snapshot._asdict() for name, snapshot in manifest.streams.items()}
    fields = {**manifest._asdict(), "streams": streams}
    with create_file(folder / PARTIAL_MANIFEST) as file:
        file.write(json.dumps(fields | {"sha256": _digest(fields)}, indent=2).encode() + b"\n")
        sync_file(file)
    os.rename(folder / PARTIAL_MANIFEST, folder / MANIFEST)
    system.sync_folder(str(folder))
    system.sync_folder(str(folder.absolute().parent))


def read_backup(folder: Path, progress: Progress) -> Manifest:
    """Check all files, and return the manifest. Raise ClusterError if anything is missing or damaged."""
    with translate_file_errors(folder):
        names = os.listdir(folder)
        if MANIFEST not in names:
            if any(name == PARTIAL_MANIFEST or name.endswith(SUFFIX) for name in names):
                raise ClusterError(f"{folder}: the backup is incomplete, because {MANIFEST} is missing")
            raise ClusterError(f"{folder} does not contain a backup of a cluster")
        manifest = _read_manifest(folder / MANIFEST)
        progress.begin("checking the backup", sum(each.size for each in manifest.streams.values()))
        for name, snapshot in manifest.streams.items():
            _check_file(snapshot_path(folder, name), snapshot, progress)
    return manifest


def _read_manifest(path: Path) -> Manifest:
    try:
        fields = json.loads(path.read_bytes())
        if fields["format"] > RECORDS_FORMAT:
            raise ClusterError(f"{path}: written by a newer pybroker; restore it with that version")
        if fields.pop("sha256") != _digest(fields):
            raise ValueError("its checksum does not match")
        fields["streams"] = {name: Snapshot(**each) for name, each in fields["streams"].items()}
        return Manifest(**fields)
    except (LookupError, TypeError, ValueError) as error:
        raise ClusterError(f"{path}: the backup is damaged: {error}") from None


def _check_file(path: Path, snapshot: Snapshot, progress: Progress) -> None:
    if not path.exists():
        raise ClusterError(f"{path}: the backup is incomplete, because this file is missing")
    if (size := path.stat().st_size) != snapshot.size:
        raise ClusterError(f"{path}: the backup is damaged: expected {snapshot.size} bytes, found {size}")
    digest = hashlib.sha256()
    with path.open("rb") as file:
        while data := file.read(READ_BYTES):
            digest.update(data)
            progress.advance(len(data))
    if digest.hexdigest() != snapshot.sha256:
        raise ClusterError(f"{path}: the backup is damaged: its checksum does not match")
