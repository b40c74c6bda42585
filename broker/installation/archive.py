"""A backup is a compressed tar file of one self-contained folder, whose `broker.toml` has relative paths."""

from __future__ import annotations

import gzip
import io
import os
import shutil
import tarfile
import tempfile
import zlib
from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path, PurePosixPath
from typing import Any, NamedTuple, TypeVar

from broker import system
from broker.config import Config, load
from broker.config.file import read_toml
from broker.config.paths import IN_MEMORY
from broker.config.schema import PATH, Section, settings_of
from broker.errors import BrokerError, ConfigError
from broker.installation.files import AUTHORITY, AUTHORITY_KEY, SECRET_MODE, SETTINGS, NewFiles
from broker.installation.settings_text import format_settings
from broker.store import repair
from broker.text_files import read_file

ORIGINAL_SETTINGS = "original.toml"
# The broker writes these, or reads them only once, so they are not copied as they are.
OUTPUTS = ("store.path", "log.file", "message_log.path", "http.socket")
COMPRESSION_LEVEL = 1  # a store is large, and the broker may be sharing a small processor

S = TypeVar("S", bound=Section)


class Summary(NamedTuple):
    names: list[str]
    notes: list[str]


class Layout:
    """Gives each file a name in the archive. Those in the folder of the settings keep their relative path."""

    def __init__(self, home: Path | None) -> None:
        self._home = home
        self.names: dict[str, str] = {}  # by absolute path
        self.inputs: dict[str, str] = {}  # those of them that are copied

    def name_of(self, path: str) -> str:
        source = Path(os.path.abspath(path))
        if str(source) not in self.names:
            is_inside = self._home is not None and source.is_relative_to(self._home) and source != self._home
            name = source.relative_to(self._home or "").as_posix() if is_inside else source.name
            taken = {SETTINGS, ORIGINAL_SETTINGS, *self.names.values()}
            candidates = (f"{number}/{name}" for number in range(2, len(taken) + 2))
            self.names[str(source)] = next(each for each in (name, *candidates) if each not in taken)
        return self.names[str(source)]

    def add_input(self, path: str) -> str:
        name = self.name_of(path)
        self.inputs[os.path.abspath(path)] = name
        return name

    def relocate(self, section: S, prefix: str = "") -> S:
        """Return *section* with the names in the archive for its paths."""
        changes: dict[str, Any] = {}
        for name, setting in settings_of(type(section)).items():
            value = getattr(section, name)
            key = prefix + name
            if isinstance(value, Section):
                changes[name] = self.relocate(value, f"{key}.")
            elif setting.table:
                changes[name] = tuple(self.relocate(each, f"{key}.") for each in value)
            elif key == "store.import_from":
                changes[name] = ""
            elif key == "hooks":
                changes[name] = tuple(map(self._relocate_hook, value))
            elif setting.resolver is PATH and isinstance(value, str) and value not in ("", IN_MEMORY):
                changes[name] = self.name_of(value) if key in OUTPUTS else self.add_input(value)
        return replace(section, **changes)

    def _relocate_hook(self, reference: str) -> str:
        module, _, name = reference.rpartition(":")
        return f"{self.add_input(module)}:{name}" if module.endswith(".py") else reference


def create_backup(config: Config, settings_file: str | None, target: Path) -> Summary:
    """Write a backup of a broker that may be running. *config* has the daemon's store. Raise BrokerError."""
    home = None if settings_file is None else Path(os.path.realpath(os.path.dirname(settings_file)))
    layout = Layout(home)
    relocated = layout.relocate(config)
    for name in (AUTHORITY, AUTHORITY_KEY):  # no setting names them
        if home is not None and (home / name).exists():
            layout.add_input(str(home / name))
    has_store = not config.cluster.enabled and config.store.path != IN_MEMORY
    notes = _describe_omissions(config)
    if has_store and not os.path.exists(config.store.path):
        if settings_file is None:
            raise BrokerError(
                f"there is no store at {config.store.path}; give the broker's settings with -c FILE"
            )
        notes.append(f"there is no store at {config.store.path} yet")
        has_store = False
    with NewFiles(target.parent) as files:
        files.check_free([target.name], "choose another name")
        with tempfile.TemporaryDirectory(prefix=f"{target.name}-part", dir=target.parent) as scratch:
            with (
                files.open(f"{os.path.basename(scratch)}/archive", SECRET_MODE) as file,
                tarfile.open(fileobj=file, mode="w:gz", compresslevel=COMPRESSION_LEVEL) as archive,
            ):
                notes += _add_settings(archive, config, relocated, layout, settings_file)
                for path, name in layout.inputs.items():
                    _add_input(archive, Path(path), name)
                if has_store:
                    repair.backup(config.store.path, f"{scratch}/store")
                    archive.add(f"{scratch}/store", relocated.store.path)
                names = archive.getnames()
            os.rename(f"{scratch}/archive", target)  # it appears only once it is complete
        system.sync_folder(target.parent)
    return Summary(names, notes)


def _describe_omissions(config: Config) -> list[str]:
    notes = []
    if config.cluster.enabled:
        notes.append("sessions, messages and bans are in NATS; save them with `pybroker cluster backup`")
    if config.message_log.path:
        notes.append(f"the message log in {config.message_log.path} is not included")
    if config.hooks:
        notes.append("of your hooks, only the .py files that the settings name are included")
    return notes


def _add_settings(
    archive: tarfile.TarFile, config: Config, relocated: Config, layout: Layout, settings_file: str | None
) -> list[str]:
    """Add the operator's own text if it means the same in any folder, or else the effective settings."""
    text = b"" if settings_file is None else _read(Path(settings_file))
    if settings_file is not None and _is_portable(settings_file, config, layout):
        _add_bytes(archive, SETTINGS, text, SECRET_MODE)
        return []
    _add_bytes(archive, SETTINGS, format_settings(relocated).encode(), SECRET_MODE)
    if settings_file is None:
        return []
    _add_bytes(archive, ORIGINAL_SETTINGS, text, SECRET_MODE)
    return [f"{SETTINGS} has the settings in force with relative paths; yours are in {ORIGINAL_SETTINGS}"]


def _is_portable(settings_file: str, config: Config, layout: Layout) -> bool:
    """Return True if the file alone gives *config*, and spells each path as the archive names it."""
    if config.store.import_from or load(settings_file, environ={}) != config:
        return False
    unspelled = dict(layout.names)
    home = os.path.realpath(os.path.dirname(settings_file))
    for text in _strings_in(read_toml(settings_file)):
        literal = text.rpartition(":")[0] if ".py:" in text else text
        path = os.path.abspath(os.path.join(home, os.path.expanduser(literal)))
        if path in layout.names and layout.names[path] != PurePosixPath(literal).as_posix():
            return False
        unspelled.pop(path, None)
    return set(unspelled.values()) <= {AUTHORITY, AUTHORITY_KEY}


def _strings_in(value: object) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, dict | list):
        for each in value.values() if isinstance(value, dict) else value:
            yield from _strings_in(each)


def _add_input(archive: tarfile.TarFile, path: Path, name: str) -> None:
    """Links are followed, as with the files of Let's Encrypt. A folder holds certificate authorities."""
    if path.is_dir():
        for each in sorted(path.iterdir()):
            if each.is_file():
                _add_input(archive, each, f"{name}/{each.name}")
    else:
        _add_bytes(archive, name, _read(path), path.stat().st_mode & 0o644)


def _read(path: Path) -> bytes:
    try:
        return read_file(str(path))
    except OSError as error:
        raise ConfigError(f"{path}: cannot be read: {error.strerror}") from None


def _add_bytes(archive: tarfile.TarFile, name: str, data: bytes, mode: int) -> None:
    member = tarfile.TarInfo(name)
    member.size = len(data)
    member.mode = mode
    member.mtime = int(datetime.now(UTC).timestamp())
    archive.addfile(member, io.BytesIO(data))


def restore_backup(source: Path, folder: Path) -> list[str]:
    """Unpack a backup beside no files of the same names, and return their names. Raise BrokerError."""
    try:
        with gzip.open(source) as stream:
            while stream.read(1 << 20):  # only the end of the file has its checksum
                pass
        archive = tarfile.open(source, "r:gz")  # noqa: SIM115
        members = archive.getmembers()
    except (gzip.BadGzipFile, EOFError, zlib.error, tarfile.TarError) as error:
        raise BrokerError(f"{source} is damaged, or was not made by `pybroker backup`: {error}") from None
    except OSError as error:
        raise BrokerError(f"cannot read {source}: {error.strerror}") from None
    names = [member.name for member in members]
    with archive, NewFiles(folder) as files:
        if SETTINGS not in names or not all(map(_is_plain_file, members)):
            raise BrokerError(f"{source} was not made by `pybroker backup`")
        # SQLite would apply a leftover WAL to the restored store.
        files.check_free([*names, *(f"{name}-wal" for name in names)], "restore into an empty folder")
        for member in members:
            with files.open(member.name, member.mode & 0o644 | SECRET_MODE) as file:
                shutil.copyfileobj(archive.extractfile(member) or io.BytesIO(), file)
    return names


def _is_plain_file(member: tarfile.TarInfo) -> bool:
    path = PurePosixPath(member.name.replace("\\", "/"))
    return member.isfile() and not (path.is_absolute() or ".." in path.parts or Path(member.name).drive)
