"""A private certificate authority, and the server certificates that it signs.

The keys are RSA, which every device's TLS library supports.
"""

from __future__ import annotations

import contextlib
import secrets
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from typing import NamedTuple

from broker.errors import ConfigError
from broker.runtime.extras import needs_extra

try:
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import rsa
    from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID
except ImportError:
    raise ConfigError(needs_extra("making a certificate", "auth")) from None

AUTHORITY_LIFETIME = timedelta(days=20 * 365)  # replacing it means visiting every device
SERVER_LIFETIME = timedelta(days=820)  # Apple's systems refuse more than 825 days
CLOCK_TOLERANCE = timedelta(days=2)
KEY_BITS = 2048
MAX_COMMON_NAME_CHARACTERS = 64
KEY_USAGES = (
    "digital_signature", "content_commitment", "key_encipherment", "data_encipherment", "key_agreement",
    "key_cert_sign", "crl_sign", "encipher_only", "decipher_only",
)  # fmt: skip


class Pair(NamedTuple):
    """A certificate and its private key, in PEM."""

    certificate: bytes
    key: bytes


def create_authority() -> Pair:
    key = _new_key()
    name = _name(f"pybroker authority {secrets.token_hex(4)}")  # clients tell authorities apart by name
    builder = _begin(name, name, key, key, AUTHORITY_LIFETIME)
    builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
    builder = builder.add_extension(_key_usage("key_cert_sign", "crl_sign"), critical=True)
    return _finish(builder, key, key)


def create_server(authority: Pair, hosts: Sequence[str], key_pem: bytes | None = None) -> Pair:
    """Return a certificate for *hosts*, with the given key or a new one. Raise ConfigError."""
    signer = _load_key(authority.key)
    issuer = _load_certificate(authority.certificate)
    if issuer.public_key() != signer.public_key():
        raise ConfigError("the authority's key does not belong to its certificate")
    key = _new_key() if key_pem is None else _load_key(key_pem)
    subject = _name(hosts[0][:MAX_COMMON_NAME_CHARACTERS])
    builder = _begin(subject, issuer.subject, key, signer, SERVER_LIFETIME)
    builder = builder.add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
    builder = builder.add_extension(_key_usage("digital_signature", "key_encipherment"), critical=True)
    builder = builder.add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
    builder = builder.add_extension(x509.SubjectAlternativeName(_general_names(hosts)), critical=False)
    return _finish(builder, key, signer)


def hosts_of(certificate: bytes, authority: Pair) -> list[str]:
    """Return the names and addresses in a certificate. Raise ConfigError unless *authority* signed it."""
    parsed = _load_certificate(certificate)
    if parsed.issuer != _load_certificate(authority.certificate).subject:
        raise ConfigError("the server certificate comes from another authority, so renew it there")
    found = (each.value for each in parsed.extensions if isinstance(each.value, x509.SubjectAlternativeName))
    return list(dict.fromkeys(str(name.value) for names in found for name in names))


def end_of(certificate: bytes) -> str:
    """Return the last day of a certificate."""
    return f"{_load_certificate(certificate).not_valid_after_utc:%Y-%m-%d}"


def _new_key() -> rsa.RSAPrivateKey:
    return rsa.generate_private_key(public_exponent=65537, key_size=KEY_BITS)


def _load_key(pem: bytes) -> rsa.RSAPrivateKey:
    try:
        key = serialization.load_pem_private_key(pem, None)
    except (ValueError, TypeError):
        key = None
    if not isinstance(key, rsa.RSAPrivateKey):
        raise ConfigError("a key file is not the unencrypted RSA key that `pybroker init` wrote")
    return key


def _load_certificate(pem: bytes) -> x509.Certificate:
    try:
        return x509.load_pem_x509_certificate(pem)
    except ValueError:
        raise ConfigError("a certificate file is damaged") from None


def _name(common_name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)])


def _general_names(hosts: Sequence[str]) -> list[x509.GeneralName]:
    """List IPv4 addresses as DNS names too, because Mbed TLS 2 and BearSSL compare only those."""
    names: list[x509.GeneralName] = [x509.DNSName(host) for host in hosts if ":" not in host]
    for host in hosts:
        with contextlib.suppress(ValueError):
            names.append(x509.IPAddress(ip_address(host)))
    return names


def _key_usage(*usages: str) -> x509.KeyUsage:
    return x509.KeyUsage(**{name: name in usages for name in KEY_USAGES})


def _begin(
    subject: x509.Name,
    issuer: x509.Name,
    key: rsa.RSAPrivateKey,
    signer: rsa.RSAPrivateKey,
    lifetime: timedelta,
) -> x509.CertificateBuilder:
    now = datetime.now(UTC)
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - CLOCK_TOLERANCE)
        .not_valid_after(now + lifetime)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key()), critical=False
        )
    )


def _finish(builder: x509.CertificateBuilder, key: rsa.RSAPrivateKey, signer: rsa.RSAPrivateKey) -> Pair:
    pem = serialization.Encoding.PEM
    return Pair(
        builder.sign(signer, hashes.SHA256()).public_bytes(pem),
        key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()),
    )
