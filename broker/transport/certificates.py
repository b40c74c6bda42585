"""Reads the dates of the certificates and revocation lists in a PEM file, which `ssl` does not offer."""

from __future__ import annotations

import base64
import re
from contextlib import suppress
from datetime import UTC, datetime
from typing import NamedTuple

from broker.runtime.diagnostics import quote
from broker.transport.crl import PEM_BLOCK as CRL_BLOCK
from broker.transport.crl import elements, read_issuer, signed_part

DAY_SECONDS = 24 * 3600
# Automatic renewal is due at a third of the lifetime, so a warning means that it has failed.
WARNING_SHARE = 1 / 6
MAX_WARNING_SECONDS = 30 * DAY_SECONDS
CRL_WARNING_SHARE = 1 / 4
MAX_FILE_BYTES = 16 << 20
PEM_BLOCK = re.compile(rb"-----BEGIN (?:TRUSTED |X509 )?CERTIFICATE-----([^-]*)-----END")
VERSION_TAG = 0xA0
UTC_TIME_TAG = 0x17
GENERALIZED_TIME_TAG = 0x18


class Validity(NamedTuple):
    """The dates of one certificate or revocation list in Unix time."""

    subject: str  # such as "the certificate in server.pem (tls.certificate)"
    not_before: float
    not_after: float
    is_crl: bool = False

    def includes(self, now: float) -> bool:
        return self.not_before <= now <= self.not_after

    def problem(self, now: float) -> str | None:
        """Return a description if it is outside its dates, or near its end."""
        if now < self.not_before:
            return (
                f"{self.subject} is not valid before {_format(self.not_before)}, and this machine's time is "
                f"{_format(now)}; check the clocks"
            )
        lifetime = self.not_after - self.not_before
        if self.is_crl:
            notice = CRL_WARNING_SHARE * lifetime
            outcome = "are refused" if now > self.not_after else "will then be refused"
            advice = f"all clients of its authority {outcome}, until you issue a new list and reload"
        else:
            notice = min(MAX_WARNING_SECONDS, WARNING_SHARE * lifetime)
            advice = "renew it and reload"
        if self.not_after - now >= notice:
            return None
        verb = "expired" if now > self.not_after else "expires"
        return f"{self.subject} {verb} on {_format(self.not_after)}; {advice}"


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


def read_crl_validities(path: str) -> list[Validity]:
    """Return the dates of the lists that have an end. Those of one authority have the same subject."""
    found = []
    with suppress(OSError, ValueError, IndexError), open(path, "rb") as file:  # loading the file reports it
        for der in map(base64.b64decode, CRL_BLOCK.findall(file.read())):
            fields = elements(signed_part(der))
            dates = [_read_time(*each) for each in fields if each[0] in (UTC_TIME_TAG, GENERALIZED_TIME_TAG)]
            if len(dates) == 2:  # thisUpdate and nextUpdate [RFC 5280 5.1]
                subject = f"the revocation list of {quote(', '.join(read_issuer(der)))} in {path} (tls.crl)"
                found.append(Validity(subject, dates[0], dates[1], is_crl=True))
    return found


def _read_dates(der: bytes) -> tuple[float, float]:
    """Return notBefore and notAfter [RFC 5280 4.1]."""
    (_, certificate), *_ = elements(der)
    (_, to_be_signed), *_ = elements(certificate)
    fields = [content for tag, content in elements(to_be_signed) if tag != VERSION_TAG]
    not_before, not_after = elements(fields[3])  # after the serial number, the algorithm and the issuer
    return _read_time(*not_before), _read_time(*not_after)


def _read_time(tag: int, content: bytes) -> float:
    if tag == UTC_TIME_TAG:
        content = (b"19" if content[:2] >= b"50" else b"20") + content
    month, day, hour, minute, second = (int(content[at : at + 2]) for at in range(4, 14, 2))
    return datetime(int(content[:4]), month, day, hour, minute, second, tzinfo=UTC).timestamp()
