"""Read a file of pre-shared keys, which has one `identity:key` per line, as mosquitto's `psk_file` does."""

from __future__ import annotations

import re

from broker.errors import ConfigError
from broker.runtime.diagnostics import quote
from broker.runtime.text_files import read_lines

MAX_IDENTITY_BYTES = 256  # both limits are OpenSSL's
MAX_KEY_BYTES = 512
BLANKS = " \t\r\x1a\ufeff"  # a byte order mark ends up inside a file when files are joined


def read_keys(path: str) -> dict[str, bytes]:
    """Return the keys by identity. Raise ConfigError with the number of the first bad line."""
    keys: dict[str, bytes] = {}
    for number, raw_line in enumerate(read_lines(path).items, 1):
        line = raw_line.strip(BLANKS)
        if not line.strip() or line.startswith("#"):
            continue
        try:
            identity, key = _parse_line(line)
            if keys.setdefault(identity, key) != key:
                raise ValueError(f"{quote(identity)} already has a key on an earlier line")
        except ValueError as error:
            raise ConfigError(f"{path}, line {number}: {error}") from None
    return keys


def _parse_line(line: str) -> tuple[str, bytes]:
    """Raise ValueError, which never shows the line, since any part of it may be a key."""
    identity, _, digits = (part.strip(BLANKS) for part in line.partition(":"))
    if not identity or not digits:
        raise ValueError("expected identity:key")
    if re.search("[\0-\x1f\udc80-\udcff]", identity):
        raise ValueError("the identity is not UTF-8 text; save the file as UTF-8")
    if not re.fullmatch("[0-9A-Fa-f]+", digits):
        raise ValueError("the key must have only hexadecimal digits, with no 0x, separator or comment")
    key = bytes.fromhex("0" * (len(digits) % 2) + digits)  # mosquitto reads the digits as a number
    if len(identity.encode()) > MAX_IDENTITY_BYTES or len(key) > MAX_KEY_BYTES:
        raise ValueError(f"an identity may have {MAX_IDENTITY_BYTES} bytes, and a key {MAX_KEY_BYTES}")
    return identity, key
