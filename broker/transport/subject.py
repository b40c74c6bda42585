"""Writes the subject of a certificate as `openssl x509 -nameopt RFC2253` does."""

from __future__ import annotations

import re
from collections.abc import Iterable

# The module `ssl` reports long names. For the other usual attributes, OpenSSL's short name is the same.
SHORT_NAMES = {
    "commonName": "CN",
    "countryName": "C",
    "domainComponent": "DC",
    "givenName": "GN",
    "jurisdictionCountryName": "jurisdictionC",
    "jurisdictionLocalityName": "jurisdictionL",
    "jurisdictionStateOrProvinceName": "jurisdictionST",
    "localityName": "L",
    "organizationalUnitName": "OU",
    "organizationName": "O",
    "rfc822Mailbox": "mail",
    "stateOrProvinceName": "ST",
    "streetAddress": "street",
    "surname": "SN",
    "uniqueIdentifier": "uid",
    "userId": "UID",
}


def format_subject(subject: Iterable[Iterable[tuple[str, str]]]) -> str:
    """Return text such as `CN=pump,O=Plant,C=GB` for the `subject` of `SSLSocket.getpeercert()`."""
    parts = [[f"{SHORT_NAMES.get(key, key)}={_escape(value)}" for key, value in part] for part in subject]
    return ",".join("+".join(reversed(part)) for part in reversed(parts))


def _escape(value: str) -> str:
    value = re.sub(r'[,+"\\<>;]|\A[# ]| \Z', r"\\\g<0>", value)
    return re.sub(r"[^ -~]", lambda found: "".join(f"\\{byte:02X}" for byte in found[0].encode()), value)
