"""Certificate revocation lists [RFC 5280 5.1].

OpenSSL checks new connections. The `ssl` module cannot check an established one again, so this module also
reads the serial numbers from the file, to find the connected clients that a reload revokes.
"""

from __future__ import annotations

import base64
import re
import ssl
from collections.abc import Iterator, Mapping
from typing import Any

from broker.errors import ConfigError

PEM_BLOCK = re.compile(rb"-----BEGIN X509 CRL-----([^-]+)-----END")
SEQUENCE = 0x30
STRING_ENCODINGS = {0x14: "latin-1", 0x1C: "utf-32-be", 0x1E: "utf-16-be"}  # by tag; the rest are UTF-8


class RevocationList:
    """The revoked serial numbers of each issuer, and the pre-shared keys that are still valid."""

    def __init__(self) -> None:
        self._serials: dict[tuple[str, ...], set[int]] = {}
        self.current_keys: Mapping[str, bytes] = {}  # by identity

    def __contains__(self, certificate: dict[str, Any]) -> bool:
        """*certificate* has the form of `SSLSocket.getpeercert()`."""
        if not self._serials:
            return False
        issuer = tuple(value for part in certificate["issuer"] for _, value in part)
        return int(certificate["serialNumber"], 16) in self._serials.get(issuer, ())

    def add(self, der: bytes) -> None:
        """Add the entries of one CRL."""
        _algorithm, _issuer, *entries = _sequences(signed_part(der))
        serials = self._serials.setdefault(read_issuer(der), set())
        for entry in _sequences(b"".join(entries)):
            _, serial = next(elements(entry))
            serials.add(int.from_bytes(serial, signed=True))


def load_crl(context: ssl.SSLContext, path: str) -> RevocationList:
    """Make *context* refuse the certificates that *path* revokes, and return them. Raise ConfigError."""
    revoked = RevocationList()
    authorities = context.cert_store_stats()["x509"]
    try:
        with open(path, "rb") as file:
            blocks = PEM_BLOCK.findall(file.read())
        if not blocks:
            raise ValueError("it has no CRL in PEM format; convert DER with `openssl crl -inform DER`")
        context.load_verify_locations(path)
        if context.cert_store_stats()["x509"] != authorities:  # OpenSSL would trust them
            raise ValueError("it also contains certificates, which belong in tls.client_ca")
        for block in blocks:
            revoked.add(base64.b64decode(block))
    except (OSError, ValueError, IndexError) as error:
        raise ConfigError(f"TLS: crl {path} cannot be loaded: {getattr(error, 'strerror', error)}") from None
    context.verify_flags |= ssl.VERIFY_CRL_CHECK_LEAF
    return revoked


def signed_part(der: bytes) -> bytes:
    """Return the fields of a CRL, without its signature."""
    return _sequences(_sequences(der)[0])[0]


def read_issuer(der: bytes) -> tuple[str, ...]:
    """Return the values in the name of a CRL's authority."""
    return tuple(_name_values(_sequences(signed_part(der))[1]))


def elements(der: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the tag and the contents of each DER element at the top level."""
    offset = 0
    while offset < len(der):
        tag, length = der[offset : offset + 2]
        offset += 2
        if length & 0x80:
            size = length & 0x7F
            length = int.from_bytes(der[offset : offset + size])
            offset += size
        yield tag, der[offset : offset + length]
        offset += length


def _sequences(der: bytes) -> list[bytes]:
    return [contents for tag, contents in elements(der) if tag == SEQUENCE]


def _name_values(name: bytes) -> Iterator[str]:
    for _, part in elements(name):
        for attribute in _sequences(part):
            _, (tag, value) = elements(attribute)
            yield value.decode(STRING_ENCODINGS.get(tag, "utf-8"), "replace")
