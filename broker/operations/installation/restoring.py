"""Unpacks a backup, and prepares its folder so that the broker starts there."""

from __future__ import annotations

import gzip
import importlib.util
import io
import json
import os
import shutil
import tarfile
import zlib
from collections.abc import Iterator
from pathlib import Path, PurePosixPath

from broker.config import Config
from broker.config.file import MAX_FILE_BYTES, decode_text
from broker.config.loading import from_text
from broker.config.urls import sqlite_path
from broker.errors import BrokerError, ConfigError
from broker.operations.installation.archive import Summary, describe_code
from broker.operations.installation.files import SECRET_MODE, SETTINGS, NewFiles, store_files
from broker.operations.installation.hook_modules import find_hook_modules
from broker.operations.installation.later_removals import repeat_removals
from broker.operations.installation.locations import import_folders, store_file
from broker.store.repair.copying import mark_as_copy


def restore_backup(
    source: Path, folder: Path, replaced: Path | None = None, *, all_users: bool = False
) -> Summary:
    """Unpack a backup, unless it or its broker would use a file that is there already. Raise BrokerError."""
    with _open(source) as archive, NewFiles(folder) as files:
        members = archive.getmembers()
        names = archive.getnames()
        if SETTINGS not in names or not all(each.isfile() and _is_inside(each.name) for each in members):
            raise BrokerError(f"{source} was not made by `pybroker backup`")
        data = _to_utf_8((archive.extractfile(SETTINGS) or io.BytesIO()).read(MAX_FILE_BYTES + 1))
        try:
            config = from_text(decode_text(data, SETTINGS), SETTINGS)
        except ConfigError as error:
            raise BrokerError(f"this version cannot run {source}, but tar can unpack it: {error}") from None
        outputs = _outputs(config)
        advice = "restore into an empty folder, with --replaces OLD_FOLDER to keep removed users out"
        files.check_free([*names, *outputs], advice)
        text_files = _list_text_files(config)
        for member in members:
            contents = archive.extractfile(member) or io.BytesIO()
            if Path(member.name) in text_files:
                contents = io.BytesIO(_to_utf_8(contents.read()))
            with files.open(member.name, member.mode & 0o644 | SECRET_MODE) as file:
                shutil.copyfileobj(contents, file)
        for name in outputs:
            files.make_folder(folder / (name if name == config.message_log.path else os.path.dirname(name)))
        if (store := store_file(config)) in names:
            mark_as_copy(f"{folder}/{store}")
        warnings = [] if all_users else repeat_removals(config, members, folder, replaced)
        warnings += _give_to_user(files, folder, config.user)
        return Summary(names, [*warnings, *_describe_gaps(config, folder)])


def _open(source: Path) -> tarfile.TarFile:
    try:
        with gzip.open(source) as stream:
            while stream.read(1 << 20):  # only the end of the file has its checksum
                pass
        archive = tarfile.open(source, "r:gz")  # noqa: SIM115
        archive.getmembers()
    except (gzip.BadGzipFile, EOFError, zlib.error, tarfile.TarError) as error:
        raise BrokerError(f"{source} is damaged, or was not made by `pybroker backup`: {error}") from None
    except OSError as error:
        raise BrokerError(f"cannot read {source}: {error.strerror}") from None
    return archive


def _list_text_files(config: Config) -> set[Path]:
    """Return the files that the broker reads as text."""
    names = [SETTINGS, config.dynamic_security.file, *(acl.file for acl in config.listener_acls)]
    names += (forward.secret_file for forward in config.forwards)
    for listener in config.listener_settings:
        auth = listener.auth
        names += (auth.password_file, auth.jwt.key_file, auth.sql.secret_file, listener.tls.psk_file)
    return set(map(Path, names))


def _to_utf_8(data: bytes) -> bytes:
    """Backups of releases up to 0.15.0 can hold text in UTF-16 or UTF-32, which those releases read."""
    encoding = json.detect_encoding(data)
    return data if encoding.startswith("utf-8") else data.decode(encoding, "replace").encode()


def _is_inside(name: str) -> bool:
    path = PurePosixPath(name.replace("\\", "/"))
    return not (path.is_absolute() or ".." in path.parts or Path(name).drive)


def _outputs(config: Config) -> list[str]:
    """Return the paths in the folder that the broker will write to."""
    paths = [config.log.file, config.message_log.path, config.http.socket]
    paths += (url.removeprefix("unix:") for url in config.addresses if url.startswith("unix:"))
    paths += (sqlite_path(forward.to) for forward in config.forwards)
    if store := store_file(config):
        paths += store_files(store)
    return [path for path in paths if path and _is_inside(path)]


def _give_to_user(files: NewFiles, folder: Path, user: str) -> list[str]:
    """A daemon that root starts changes to *user* before it opens its files. Return what is left to do."""
    if not (user and hasattr(os, "geteuid") and os.geteuid() == 0):
        return []
    import pwd

    try:
        account = pwd.getpwnam(user)
    except (KeyError, ValueError):
        return [f"the broker runs as {user!r}; create that account, and give it {folder} with chown -R"]
    for path in reversed(files.created):
        if path.is_relative_to(folder):
            os.chown(path, account.pw_uid, account.pw_gid, follow_symlinks=False)
    if account.pw_uid in (0, folder.stat().st_uid):
        return []
    return [f"the broker runs as {user!r}, which must be able to write to {folder}"]


def _describe_gaps(config: Config, folder: Path) -> Iterator[str]:
    """No backup has a forward's database. Those of 0.4.0 may also lack the store and the hooks' modules."""
    for forward in config.forwards:
        if (path := sqlite_path(forward.to)) and not (folder / path).exists():
            yield (
                f"the forward {forward.name} writes to a new database, {os.path.abspath(folder / path)}; "
                f"to continue the old one, copy it there or change `to` in {SETTINGS}"
            )
    for bridge in config.bridges:
        yield (
            f"the remote broker of the bridge {bridge.name} may have newer retained values; the bridge "
            f"fetches those that it can, and `pybroker ctl differences {bridge.name}` lists the other topics"
        )
    store = store_file(config)
    if store and not (folder / store).exists():
        yield f"the backup lacks the store (sessions, messages and bans); copy it to {folder / store}"
    hooks = tuple(str(folder / hook) if ".py:" in hook else hook for hook in config.code_references)
    for name in find_hook_modules(hooks, import_folders(Config(hooks=hooks), None, str(folder))).elsewhere:
        if importlib.util.find_spec(name) is None:
            advice = f"install it, or copy it to {folder}"
            yield f"{describe_code(config)} import {name}, which is not in the backup; {advice}"
