"""Reads the dates of the certificates in a PEM file, which the module `ssl` does not offer."""

from __future__ import annotations

import base64
import re
from collections.abc import Iterator
from datetime import UTC, datetime
from typing import NamedTuple

DAY_SECONDS = 24 * 3600
# Automatic renewal is due at a third of the lifetime, so a warning means that it has failed.
WARNING_SHARE = 1 / 6
MAX_WARNING_SECONDS = 30 * DAY_SECONDS
MAX_FILE_BYTES = 16 << 20
PEM_BLOCK = re.compile(rb"-----BEGIN (?:TRUSTED |X509 )?CERTIFICATE-----([^-]*)-----END")
VERSION_TAG = 0xA0
UTC_TIME_TAG = 0x17


class Validity(NamedTuple):
    """The dates of one certificate in Unix time."""

    subject: str  # such as "the certificate in server.pem (tls.certificate)"
    not_before: float
    not_after: float

    def problem(self, now: float) -> str | None:
        """Return a description if the certificate is outside its dates, or near its end."""
        if now < self.not_before:
            return (
                f"{self.subject} is not valid before {_format(self.not_before)}, and this machine's time is "
                f"{_format(now)}; check the clocks"
            )
        if now > self.not_after:
            return f"{self.subject} expired on {_format(self.not_after)}; renew it and reload"
        if self.not_after - now < min(
            MAX_WARNING_SECONDS, WARNING_SHARE * (self.not_after - self.not_before)
        ):
            return f"{self.subject} expires on {_format(self.not_after)}; renew it and reload"
        return None


def _format(moment: float) -> str:
    return f"{datetime.fromtimestamp(moment, UTC):%Y-%m-%d at %H:%M} UTC"


def read_validities(path: str, setting: str) -> list[Validity]:
    """Return the dates in a file. What cannot be read is left out, since loading the file reports it."""
    try:
        with open(path, "rb") as file:
            blocks = PEM_BLOCK.findall(file.read(MAX_FILE_BYTES))
    except OSError:
        return []
    found = []
    for number, block in enumerate(blocks, 1):
        subject = "the certificate" if len(blocks) == 1 else f"certificate {number}"
        try:
            found.append(Validity(f"{subject} in {path} ({setting})", *_read_dates(base64.b64decode(block))))
        except (ValueError, IndexError):
            continue
    return found


def _read_dates(der: bytes) -> tuple[float, float]:
    """Return notBefore and notAfter [RFC 5280 4.1]."""
    (_, certificate), *_ = _elements(der)
    (_, to_be_signed), *_ = _elements(certificate)
    fields = [content for tag, content in _elements(to_be_signed) if tag != VERSION_TAG]
    not_before, not_after = _elements(fields[3])  # after the serial number, the algorithm and the issuer
    return _read_time(*not_before), _read_time(*not_after)


def _elements(data: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the tag and the contents of each DER element."""
    offset = 0
    while offset < len(data):
        tag = data[offset]
        length = data[offset + 1]
        offset += 2
        if length & 0x80:
            end = offset + (length & 0x7F)
            length = int.from_bytes(data[offset:end])
            offset = end
        yield tag, data[offset : offset + length]
        offset += length


def _read_time(tag: int, content: bytes) -> float:
    if tag == UTC_TIME_TAG:
        content = (b"19" if content[:2] >= b"50" else b"20") + content
    month, day, hour, minute, second = (int(content[at : at + 2]) for at in range(4, 14, 2))
    return datetime(int(content[:4]), month, day, hour, minute, second, tzinfo=UTC).timestamp()
