"""Builds the TLS contexts of the listeners from their settings."""

from __future__ import annotations

import logging
import ssl

from broker.config import Config, Tls
from broker.transport.crl import RevocationList, load_crl

log = logging.getLogger("broker")


def load_tls(config: Config) -> dict[Tls, tuple[ssl.SSLContext, RevocationList]]:
    """Read the certificates, keys and revocation lists of all listeners. Raise ConfigError."""
    loaded = {}
    for tls in (each.tls for each in config.listener_settings):
        if not tls.certificate or tls in loaded:
            continue
        from broker.transport.tls import server_context

        # A listener that turns client certificates off still inherits the files for them.
        opts_out = (
            tls.client_certificates == "none" and tls != config.tls and tls.client_ca == config.tls.client_ca
        )
        context = server_context(
            tls.certificate,
            tls.key or tls.certificate,
            client_ca=None if opts_out else tls.client_ca or None,
            client_certificates=tls.client_certificates,
            minimum=tls.minimum_version,
            ciphers=tls.ciphers or None,
        )
        loaded[tls] = context, load_crl(context, tls.crl) if tls.crl and not opts_out else RevocationList()
    return loaded


def warn_about_unused_tls(config: Config) -> None:
    """Log each plain listener whose operator seems to expect TLS."""
    has_tls_listener = config.http.encrypted or any(each.encrypted for each in config.listener_settings)
    for each in config.listener_settings:
        is_for_others = has_tls_listener and each.tls == config.tls
        has_files = each.tls.certificate or each.tls.key or each.tls.client_ca
        if has_files and not each.encrypted and not is_for_others:
            log.warning("%s is not encrypted: TLS settings apply only to tls:// and wss://", each.address)
