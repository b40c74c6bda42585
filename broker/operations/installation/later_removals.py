"""Repeats in a restored folder the removals of users that the replaced installation made after the backup."""

from __future__ import annotations

import os
import tarfile
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from broker.auth.password_file import edit_users, parse_hashes
from broker.auth.removal_comments import read_decisions, write_decisions
from broker.config import Config
from broker.errors import BrokerError, ConfigError
from broker.operations.installation.archive import ORIGIN_HEADER
from broker.operations.users.accounts import list_briefly
from broker.operations.users.removals import UNDECIDED
from broker.runtime.text_files import Lines, edit_file, edit_lines, read_file, read_lines


def repeat_removals(
    config: Config, members: list[tarfile.TarInfo], folder: Path, replaced: Path | None
) -> list[str]:
    """Edit the unpacked files, and return warnings. Raise BrokerError if *replaced* has none of the files."""
    if name := config.dynamic_security.file:
        return [
            _keep_dynamic_users(each, folder, replaced) for each in members if Path(each.name) == Path(name)
        ]
    password_files = {each.auth.password_file for each in config.listener_settings if each.auth.password_file}
    names = {Path(each) for each in password_files or (acl.file for acl in config.listener_acls if acl.file)}
    if replaced and names and not any(os.path.isfile(replaced / name) for name in names):
        raise BrokerError(f"{replaced} has no {min(names)}; give --replaces the folder with that file")
    warnings: list[str] = []
    for member in members:
        if Path(member.name) not in names:
            continue
        restored = str(folder / member.name)
        try:
            current = _find_current(member, restored, replaced)
            warnings.extend(_copy_removals(current, restored, has_passwords=bool(password_files)))
            if password_files and os.path.getmtime(current) >= member.mtime:
                warnings.extend(_revoke_passwords(current, restored))
        except ConfigError as error:
            warnings.append(f"users that were removed after the backup may be able to log in again: {error}")
    return warnings


def _keep_dynamic_users(member: tarfile.TarInfo, folder: Path, replaced: Path | None) -> str:
    """The file records no removals, so it is taken whole, and only from a folder that the operator names."""
    from broker.dynamic_security.file import SecurityFile

    if replaced is None:
        return (
            f"{member.name} is as in the backup, so users that were deleted or disabled since can log in "
            "again; to keep the newer file, restore into an empty folder with --replaces OLD_FOLDER"
        )
    current = str(replaced / member.name)
    try:
        SecurityFile(current).read()
    except ConfigError as error:
        raise BrokerError(
            f"{error}; to use the backup's users, give --all-users instead of --replaces"
        ) from None
    contents = read_file(current)
    edit_file(str(folder / member.name), lambda _: contents)
    return f"the users and roles are those of {current}; --all-users restores those of the backup"


def _find_current(member: tarfile.TarInfo, restored: str, replaced: Path | None) -> str:
    for path in (str(replaced / member.name) if replaced else "", member.pax_headers.get(ORIGIN_HEADER, "")):
        if os.path.isfile(path) and not os.path.samefile(path, restored):
            return path
    raise ConfigError(
        f"found no newer copy of {member.name}; restore again with --replaces OLD_FOLDER, "
        "or repeat the removals"
    )


def _copy_removals(current: str, restored: str, *, has_passwords: bool) -> Iterator[str]:
    """Copy the comments from which the first start makes bans."""
    known, _ = read_decisions(read_lines(restored))
    decisions, damaged = read_decisions(read_lines(current))
    if damaged:
        yield f"{current}, line {damaged[0]}: the comment about a removed user is damaged, and bans nobody"
    later = {
        name: each
        for name, each in decisions.items()
        if each.is_removed and each > known.get(name, UNDECIDED)
    }
    if later:
        edit_lines(restored, partial(write_decisions, decisions=later))
        if has_passwords:
            _write_hashes(restored, dict.fromkeys(later))
        yield f"the users {list_briefly(list(later))} stay removed and banned, as in {current}"


def _revoke_passwords(current: str, restored: str) -> Iterator[str]:
    """A user that could only log in with its password is removed without a comment."""
    old = parse_hashes(read_lines(restored), restored)
    new = parse_hashes(read_lines(current), current, old)
    changes = {name: new.get(name) for name in old if new.get(name) != old[name]}
    decisions, _ = read_decisions(read_lines(current))
    is_related = len(changes) < len(old) or not decisions.keys().isdisjoint(old)
    if changes and not is_related:
        raise ConfigError(
            f"{current} has none of the backup's passwords, so it may be damaged or another broker's; "
            f"check the restored users {list_briefly(list(old))}"
        )
    _write_hashes(restored, changes)
    if removed := [name for name in changes if name not in new]:
        yield f"the users {list_briefly(removed)} stay removed, as in {current}; --all-users restores them"
    if changed := [name for name in changes if name in new]:
        yield f"the users {list_briefly(changed)} keep their newer passwords from {current}"


def _write_hashes(path: str, hashes: dict[str, str | None]) -> None:
    def change(lines: Lines) -> None:
        edit_users(lines, hashes)

    edit_lines(path, change)
