"""Read and edit password files, which have one `user:hash` per line."""

from __future__ import annotations

from broker.auth.hashes import PasswordHash, parse_hash
from broker.diagnostics import quote
from broker.errors import AlreadyExists, ConfigError, NotFound
from broker.text_files import Lines, edit_lines, in_steps, is_text, read_lines

BLANKS = " \t\ufeff"  # a byte order mark ends up inside a file when files are joined
MAX_PASSWORD_BYTES = 65535  # [MQTT5 3.1.3.6]
MAX_USER_NAME_BYTES = 65535


def read_passwords(path: str) -> dict[str, PasswordHash]:
    """Return the hashes by user name. Raise ConfigError with the number of the first bad line."""
    return {user_name: parse_hash(encoded) for user_name, encoded in read_encoded_hashes(path).items()}


def read_encoded_hashes(path: str, checked: dict[str, str] | None = None) -> dict[str, str]:
    """Like `read_passwords`, but return the hashes as text. Those that equal the *checked* ones are valid."""
    hashes: dict[str, str] = {}
    checked = checked or {}
    for number, line in enumerate(in_steps(read_lines(path).items), 1):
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


def update_user(path: str, user_name: str, encoded_hash: str | None, *, is_new: bool | None = None) -> bool:
    """Set a user's hash, or remove the user if it is None. Return True if the user existed.

    *is_new* requires that the user does not exist (True), or does (False). Other lines are kept even if they
    are invalid, so that a broken file can be repaired one user at a time. Raise OSError or BrokerError.
    """
    positions: list[int] = []

    def change(lines: Lines) -> None:
        items = lines.items
        positions[:] = (
            position
            for position, line in enumerate(in_steps(items))
            if user_name in line and _split(line)[0] == user_name
        )
        # Nodes that share one file each write the same line.
        if positions and is_new and _split(items[positions[0]])[1] != encoded_hash:
            raise AlreadyExists(f"{path} has a user {quote(user_name)} already")
        if not positions and (encoded_hash is None or is_new is False):
            raise NotFound(f"{path} has no user {quote(user_name)}")
        line = lines.new_line(f"{user_name}:{encoded_hash}")
        for position in reversed(positions):
            del items[position]
        if encoded_hash is not None:
            items.insert(positions[0] if positions else len(items), line)

    edit_lines(path, change)
    return bool(positions)
