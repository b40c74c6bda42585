"""Read and edit password files, which have one `user:hash` per line."""

from __future__ import annotations

from collections.abc import Mapping

from broker.auth.hashes import PasswordHash, parse_hash
from broker.errors import AlreadyExists, ConfigError, NotFound
from broker.runtime.diagnostics import quote
from broker.runtime.text_files import Lines, edit_lines, in_steps, is_text, read_lines

BLANKS = " \t\ufeff"  # a byte order mark ends up inside a file when files are joined
MAX_PASSWORD_BYTES = 65535  # [MQTT5 3.1.3.6]
MAX_USER_NAME_BYTES = 65535


def read_passwords(path: str) -> dict[str, PasswordHash]:
    """Return the hashes by user name. Raise ConfigError with the number of the first bad line."""
    return {
        user_name: parse_hash(encoded) for user_name, encoded in parse_hashes(read_lines(path), path).items()
    }


def parse_hashes(lines: Lines, path: str, checked: dict[str, str] | None = None) -> dict[str, str]:
    """Like `read_passwords`, but return the hashes as text. Those that equal the *checked* ones are valid."""
    hashes: dict[str, str] = {}
    checked = checked or {}
    for number, line in enumerate(in_steps(lines.items), 1):
        user_name, _, encoded = line.partition(":")
        if (known := checked.get(user_name)) == encoded and user_name not in hashes:
            hashes[user_name] = known  # shares the memory
            continue
        if line.strip(BLANKS).strip()[:1] in ("", "#"):
            continue
        user_name, encoded = _split(line)
        try:
            if not is_text(line):
                raise ValueError("the line is not UTF-8 text; save the file as UTF-8")
            if not user_name or not encoded:
                raise ValueError("expected user:hash")
            if checked.get(user_name) != encoded:
                parse_hash(encoded)
            if hashes.setdefault(user_name, encoded) != encoded:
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
    if len(user_name.encode()) > MAX_USER_NAME_BYTES:
        raise ConfigError(f"a user name has at most {MAX_USER_NAME_BYTES} bytes")


def check_password(password: bytes) -> None:
    """Raise ConfigError if no client could send *password*."""
    if not 0 < len(password) <= MAX_PASSWORD_BYTES:
        raise ConfigError(f"the password must have 1 to {MAX_PASSWORD_BYTES} bytes")


def update_user(path: str, user_name: str, encoded_hash: str | None) -> bool:
    """Set a user's hash, or remove the user if it is None. Return True if the user existed.

    Raise OSError or BrokerError.
    """
    previous = None

    def change(lines: Lines) -> None:
        nonlocal previous
        previous = set_user(lines, path, user_name, encoded_hash, False if encoded_hash is None else None)

    edit_lines(path, change)
    return previous is not None


def set_user(
    lines: Lines, path: str, user_name: str, encoded_hash: str | None, is_new: bool | None
) -> str | None:
    """Set or remove one hash, and return the previous one.

    *is_new* requires that the user does not exist (True), or does (False). Raise AlreadyExists or NotFound.
    """
    previous = edit_users(lines, {user_name: encoded_hash}).get(user_name)
    if is_new and previous not in (None, encoded_hash):  # nodes that share a file each write the same line
        raise AlreadyExists(f"{path} has a user {quote(user_name)} already")
    if is_new is False and previous is None:
        raise NotFound(f"{path} has no user {quote(user_name)}")
    return previous


def edit_users(lines: Lines, wanted: Mapping[str, str | None]) -> dict[str, str]:
    """Give users their hashes, and remove those with None. Return the hashes that they had.

    Other lines are kept even if they are invalid, so that a broken file can be repaired one user at a time.
    """
    previous: dict[str, str] = {}
    new_lines = {name: lines.new_line(f"{name}:{encoded}") for name, encoded in wanted.items() if encoded}
    items = []
    for line in in_steps(lines.items):
        user_name, encoded = _split(line)
        if user_name not in wanted:
            items.append(line)
            continue
        previous.setdefault(user_name, encoded)
        if user_name in new_lines:
            items.append(new_lines.pop(user_name))
    lines.items[:] = [*items, *new_lines.values()]
    return previous


def hashes_by_user(lines: Lines) -> dict[str, str]:
    """Return the hashes in a file, without checking them."""
    return dict(map(_split, in_steps(lines.items)))
