"""Reads the host name that a client has connected to.

`SSLContext.sni_callback` would give it for TLS, but fails the handshake of a name that is not ASCII, and
prints a traceback. Devices do send such names, as in `küche.local`.
"""

from __future__ import annotations

import re
from io import BytesIO

MAX_HELLO_BYTES = 17 * 1024  # a whole record
MAX_NAME_CHARACTERS = 255
HANDSHAKE_RECORD = b"\x16"
SERVER_NAME_EXTENSION = b"\0\0"


def name_in_hello(records: bytes) -> str:
    """Return the Server Name Indication in the first bytes of a handshake, or "" [RFC 6066 3]."""
    stream = BytesIO(records)
    fragments = []
    while stream.read(3).startswith(HANDSHAKE_RECORD):  # with the record's version
        fragments.append(_read_vector(stream, 2))
    hello = BytesIO(b"".join(fragments)[38:])  # after its type, length, version and random [RFC 8446 4.1.2]
    for length_bytes in (1, 2, 1):  # the session ID, the cipher suites and the compression methods
        _read_vector(hello, length_bytes)
    extensions = BytesIO(_read_vector(hello, 2))
    while kind := extensions.read(2):
        content = _read_vector(extensions, 2)
        if kind == SERVER_NAME_EXTENSION:
            name = _read_vector(BytesIO(content[3:]), 2)  # after the list's length and the name's type
            return _normalize(name.decode(errors="replace"))
    return ""


def name_in_host_header(value: str) -> str:
    """Return the host without its port."""
    return _normalize(re.sub(r":[0-9]{0,5}$", "", value).strip("[]"))


def _read_vector(stream: BytesIO, length_bytes: int) -> bytes:
    return stream.read(int.from_bytes(stream.read(length_bytes)))


def _normalize(name: str) -> str:
    return name.lower().removesuffix(".") if len(name) <= MAX_NAME_CHARACTERS else ""
