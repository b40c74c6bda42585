"""Read and edit password files, which have one `user:hash` per line."""

from __future__ import annotations

import contextlib
import os
import stat

from broker import system
from broker.auth.hashes import PasswordHash, parse_hash
from broker.config.file import read_text
from broker.diagnostics import quote
from broker.errors import BrokerError, ConfigError
from broker.timing import monotonic, sleep_blocking

LOCK_TIMEOUT_SECONDS = 5.0
BLANKS = " \t\ufeff"  # a byte order mark ends up inside a file when files are joined


def read_passwords(path: str) -> dict[str, PasswordHash]:
    """Return the hashes by user name. Raise ConfigError with the number of the first bad line."""
    hashes: dict[str, PasswordHash] = {}
    for number, line in enumerate(read_text(path).split("\n"), 1):
        if line.strip(BLANKS).strip()[:1] in ("", "#"):
            continue
        user_name, encoded = _split(line)
        try:
            if not user_name or not encoded:
                raise ValueError("expected user:hash")
            parsed = parse_hash(encoded)
            if hashes.setdefault(user_name, parsed) != parsed:
                raise ValueError(f"user {quote(user_name)} already has a password on an earlier line")
        except ValueError as error:
            raise ConfigError(f"{path}, line {number}: {error}") from None
    return hashes


def _split(line: str) -> tuple[str, str]:
    user_name, _, encoded = line.partition(":")
    return user_name.strip(BLANKS), encoded.strip()


def check_user_name(user_name: str) -> None:
    """Raise ConfigError if a password file cannot hold *user_name*."""
    is_trimmed = user_name == user_name.strip()
    if user_name[:1] in ("", "#") or ":" in user_name or not user_name.isprintable() or not is_trimmed:
        raise ConfigError(
            f"invalid user name {quote(user_name)}: it must not be empty, start with #, "
            "start or end with a space, or contain a colon or control characters"
        )


def update_user(path: str, user_name: str, encoded_hash: str | None) -> bool:
    """Set a user's hash, or remove the user if it is None. Return True if the user existed.

    The file is replaced atomically. Other lines are kept even if they are invalid, so that a broken file can
    be repaired one user at a time. Raise OSError or BrokerError.
    """
    path = os.path.realpath(path)
    temporary = f"{path}.lock"  # it also keeps a second writer out until it is renamed
    descriptor = _create_exclusively(temporary)
    try:
        with open(descriptor, "wb") as file:
            lines = []
            if os.path.exists(path):
                text = read_text(path)
                lines = text.removesuffix("\n").split("\n") if text else []
                _copy_permissions(os.stat(path), descriptor)
            position = next((at for at, line in enumerate(lines) if _split(line)[0] == user_name), None)
            lines = [line for line in lines if _split(line)[0] != user_name]
            if encoded_hash is not None:
                lines.insert(len(lines) if position is None else position, f"{user_name}:{encoded_hash}")
            elif position is None:
                raise BrokerError(f"{path} has no user {quote(user_name)}")
            file.write("".join(f"{line}\n" for line in lines).encode())
            file.flush()
            system.sync_file(descriptor)
        os.replace(temporary, path)
    except BaseException:
        with contextlib.suppress(OSError):
            os.unlink(temporary)
        raise
    system.sync_folder(os.path.dirname(path))
    return position is not None


def _create_exclusively(path: str) -> int:
    deadline = monotonic() + LOCK_TIMEOUT_SECONDS
    while monotonic() < deadline:
        try:
            return system.open_file(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        except FileExistsError:
            sleep_blocking(0.02)
    raise BrokerError(f"{path} exists; remove it unless another `pybroker passwd` is running")


def _copy_permissions(original: os.stat_result, descriptor: int) -> None:
    """Keep the access of the owner and the group, so that the broker can read a file edited by root."""
    if hasattr(os, "fchown"):
        os.fchown(descriptor, original.st_uid, original.st_gid)
        os.fchmod(descriptor, stat.S_IMODE(original.st_mode) & 0o660)
