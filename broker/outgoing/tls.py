"""The TLS rules of a client."""

from __future__ import annotations

import os
import ssl

from broker.errors import ConfigError


def tls_context(
    ca: str = "",
    certificate: str = "",
    key: str = "",
    *,
    check_hostname: bool = True,
    alpn: str = "",
    ciphers: str = "",
) -> ssl.SSLContext:
    """Load a client's TLS files, which blocks. Raise ConfigError.

    *ca* is a file or a folder. Without it, the system's authorities or those in SSL_CERT_FILE are trusted.
    """
    files = f"ca {ca}"
    try:
        if os.path.isdir(ca):
            context = ssl.create_default_context(capath=ca)
        else:
            context = ssl.create_default_context(cafile=ca or None)
        if certificate:
            files = f"certificate {certificate} or key {key or certificate}"
            context.load_cert_chain(certificate, key or None, password="")  # never prompt
    except OSError as error:
        raise ConfigError(f"cannot load {files}: {error.strerror}") from None
    accept_private_authorities(context)
    context.check_hostname = check_hostname
    if ciphers:
        try:
            context.set_ciphers(ciphers)
        except (ssl.SSLError, ValueError):
            raise ConfigError(f"ciphers {ciphers!r} selects no cipher suite; see `openssl ciphers`") from None
    if alpn:
        context.set_alpn_protocols([alpn])
    return context


def accept_private_authorities(context: ssl.SSLContext) -> None:
    """Clear the flag with which Python 3.13 rejects an authority that `openssl req -x509` has made."""
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
