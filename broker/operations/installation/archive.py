"""A backup is a compressed tar file of one self-contained folder, whose `broker.toml` has relative paths."""

from __future__ import annotations

import io
import os
import re
import tarfile
import tempfile
from dataclasses import replace
from datetime import UTC, datetime
from itertools import chain, count
from pathlib import Path, PurePosixPath
from typing import Any, NamedTuple, TypeVar

from broker.config import Config
from broker.config.file import decode_text
from broker.config.loading import from_text
from broker.config.paths import IN_MEMORY
from broker.config.schema import PATH, Section, settings_of
from broker.config.settings_text import format_settings
from broker.config.urls import SQLITE, sqlite_path
from broker.errors import BrokerError, ConfigError
from broker.operations.installation.discovery import Installation
from broker.operations.installation.files import (
    AUTHORITY,
    AUTHORITY_KEY,
    SECRET_MODE,
    SETTINGS,
    NewFiles,
    store_files,
)
from broker.operations.installation.hook_modules import find_hook_modules
from broker.operations.installation.locations import import_folders, is_mosquitto_settings, store_file
from broker.runtime.text_files import read_file
from broker.store import repair

ORIGINAL_SETTINGS = "original.toml"
ORIGINAL_MOSQUITTO_SETTINGS = "original.conf"
# The broker writes these, or reads them only once, so they are not copied as they are.
OUTPUTS = ("store.path", "log.file", "message_log.path", "http.socket")
ORIGIN_HEADER = "comment"  # has the path that a file was read from; tar warns about a nonstandard header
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
        self._files = set(map(PurePosixPath, (SETTINGS, ORIGINAL_SETTINGS, ORIGINAL_MOSQUITTO_SETTINGS)))
        self._taken = set(self._files)  # also the folders that settings name
        self._folders: set[PurePosixPath] = set()

    def name_of(self, path: str, root: Path | None = None) -> str:
        """*root* takes the place of the settings' folder."""
        source = Path(os.path.abspath(path))
        root = root or self._home
        if str(source) not in self.names:
            name = source.relative_to(root).as_posix() if root and root in source.parents else source.name
            candidates = chain([name], (f"{number}/{name}" for number in count(2)))
            free = next(each for each in map(PurePosixPath, candidates) if self._is_free(each, source))
            self._taken.add(free)
            self._folders.update(free.parents)
            self.names[str(source)] = str(free)
            if not source.is_dir():
                self._files.add(free)
        return self.names[str(source)]

    def _is_free(self, name: PurePosixPath, source: Path) -> bool:
        hides_folder = name in self._folders and not source.is_dir()
        return not (name in self._taken or hides_folder) and self._files.isdisjoint(name.parents)

    def add_input(self, path: str, root: Path | None = None) -> str:
        name = self.name_of(path, root)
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
            elif key == "forwards.to" and sqlite_path(value):
                changes[name] = SQLITE + self.name_of(sqlite_path(value))
            elif key.endswith("auth.sql.url") and sqlite_path(value):  # the application's file stays there
                changes[name] = SQLITE + os.path.abspath(sqlite_path(value))
            elif key in ("hooks", "routers"):
                changes[name] = tuple(map(self._relocate_hook, value))
            elif key == "listen":
                changes[name] = tuple(map(self._relocate_address, value))
            elif key == "listeners.address":
                changes[name] = self._relocate_address(value)
            elif setting.resolver is PATH and isinstance(value, str) and value not in ("", IN_MEMORY):
                changes[name] = self.name_of(value) if key in OUTPUTS else self.add_input(value)
        return replace(section, **changes)

    def _relocate_address(self, url: str) -> str:
        return f"unix:{self.name_of(url.removeprefix('unix:'))}" if url.startswith("unix:") else url

    def _relocate_hook(self, reference: str) -> str:
        module, _, name = reference.rpartition(":")
        return f"{self.add_input(module)}:{name}" if module.endswith(".py") else reference


def create_backup(installation: Installation, target: Path) -> Summary:
    """Write a backup of a broker that may be running. Raise BrokerError if one of its files is missing."""
    config, settings_file, _ = installation
    home = None if settings_file is None else Path(settings_file).parent
    layout = Layout(home)
    notes = [*_describe_omissions(config), *_add_hook_modules(installation, layout, home)]
    relocated = layout.relocate(config)
    for name in (AUTHORITY, AUTHORITY_KEY):  # no setting names them
        if home is not None and (home / name).exists():
            layout.add_input(str(home / name))
    notes += [f"{url} moves into the restored folder" for url in config.addresses if url.startswith("unix:")]
    with NewFiles(target.parent) as files:
        files.check_free([target.name], "choose another name")
        if os.path.realpath(target) in store_files(os.path.realpath(config.store.path)):
            raise BrokerError(f"the store needs the name {target}; choose another name")
        with tempfile.TemporaryDirectory(prefix=f"{target.name}-part", dir=target.parent) as scratch:
            with (
                files.open(f"{os.path.basename(scratch)}/archive", SECRET_MODE) as file,
                tarfile.open(fileobj=file, mode="w:gz", compresslevel=COMPRESSION_LEVEL) as archive,
            ):
                notes += _add_settings(archive, relocated, settings_file)
                for name, path in _list_inputs(layout, config).items():
                    _add_bytes(archive, name, _read(path), path.stat().st_mode & 0o644, origin=str(path))
                if store_file(config):
                    repair.backup(config.store.path, f"{scratch}/store")
                    archive.add(f"{scratch}/store", relocated.store.path)
                names = archive.getnames()
            files.rename(f"{scratch}/archive", target.name)  # it appears only once it is complete
    return Summary(names, notes)


def _describe_omissions(config: Config) -> list[str]:
    notes = []
    if config.cluster.enabled:
        notes.append("sessions, messages and bans are in NATS; save them with `pybroker cluster backup`")
    if config.message_log.path:
        notes.append(f"the message log in {config.message_log.path} is not included")
    if config.store.path == IN_MEMORY and not config.cluster.enabled:
        notes.append("sessions, messages and bans are not included, because the broker keeps them in memory")
    for sql in dict.fromkeys(each.auth.sql for each in config.listener_settings if each.auth.sql.url):
        notes.append("the database of auth.sql, and any file that its URL names, are not included")
        if sql.secret_variable:
            notes.append(f"the variable {sql.secret_variable} of auth.sql is not included")
    for forward in config.forwards:
        if path := sqlite_path(forward.to):
            notes.append(f"the database {path} of the forward {forward.name} is not included")
        if variable := forward.secret_variable:
            notes.append(f"the variable {variable} of the forward {forward.name} is not included")
        for name in forward.options:
            if name.endswith((".location", ".file", ".keytab")):
                notes.append(f"the file in the option {name} of the forward {forward.name} is not included")
    return notes


def describe_code(config: Config) -> str:
    return " and ".join(key for key in ("hooks", "routers") if getattr(config, key))


def _add_hook_modules(installation: Installation, layout: Layout, home: Path | None) -> list[str]:
    """Put each module where the restored broker imports it from, and return notes about the rest."""
    hooks = installation.config.code_references
    modules = find_hook_modules(hooks, import_folders(*installation))
    hook_folders = {Path(hook.rpartition(":")[0]).parent for hook in hooks if ".py:" in hook}
    for file, folder in modules.files.items():
        keeps_place = folder in hook_folders and home in folder.parents
        layout.add_input(str(file), home if keeps_place else folder)
    code = describe_code(installation.config)
    notes = [f"{code} import {name}, which is not included" for name in sorted(modules.elsewhere)]
    return [*notes, f"files that {code} open outside their packages are not included"] if hooks else []


def _add_settings(archive: tarfile.TarFile, relocated: Config, settings_file: str | None) -> list[str]:
    """Add the operator's own text if it means the same in any folder, or else the effective settings."""
    text = b"" if settings_file is None else _read(Path(settings_file))
    if settings_file is not None and _is_portable(text, relocated):
        _add_bytes(archive, SETTINGS, text, SECRET_MODE)
        return []
    _add_bytes(archive, SETTINGS, format_settings(relocated).encode(), SECRET_MODE)
    if settings_file is None:
        return []
    original = ORIGINAL_MOSQUITTO_SETTINGS if is_mosquitto_settings(settings_file) else ORIGINAL_SETTINGS
    _add_bytes(archive, original, text, SECRET_MODE)
    return [f"{SETTINGS} has the settings in force with relative paths; yours are in {original}"]


def _is_portable(text: bytes, relocated: Config) -> bool:
    """Return True if the text alone gives the settings in force, with the archive's names for its paths."""
    try:
        plain = re.sub(r"""(["':])\./""", r"\1", decode_text(text, SETTINGS))  # "./a" is "a"
        return from_text(plain, SETTINGS) == relocated
    except ConfigError:  # it needs flags, or has been edited since the broker read it
        return False


def _list_inputs(layout: Layout, config: Config) -> dict[str, Path]:
    """Links are followed, as with the files of Let's Encrypt. A folder holds certificate authorities."""
    files: dict[str, Path] = {}
    for path, name in layout.inputs.items():
        if os.path.isdir(path):
            files |= {f"{name}/{each.name}": each for each in sorted(Path(path).iterdir()) if each.is_file()}
        else:
            files[name] = Path(path)
    store = store_files(os.path.abspath(config.store.path))  # it may lie in such a folder, or in a package
    return {name: path for name, path in files.items() if str(path) not in store}


def _read(path: Path) -> bytes:
    try:
        return read_file(str(path))
    except OSError as error:
        raise ConfigError(f"{path}: cannot be read: {error.strerror}") from None


def _add_bytes(archive: tarfile.TarFile, name: str, data: bytes, mode: int, origin: str = "") -> None:
    member = tarfile.TarInfo(name)
    member.size = len(data)
    member.mode = mode
    if origin:
        member.pax_headers = {ORIGIN_HEADER: origin}
    member.mtime = int(datetime.now(UTC).timestamp())
    archive.addfile(member, io.BytesIO(data))
