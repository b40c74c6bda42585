"""Builds the TLS contexts of the listeners from their settings."""

from __future__ import annotations

import logging
import ssl

from broker.config import Config, Tls
from broker.transport.crl import RevocationList, load_crl

log = logging.getLogger("broker")


def load_tls(config: Config) -> dict[Tls, tuple[ssl.SSLContext, RevocationList]]:
    """Read the certificates, keys and revocation lists of all listeners. Raise ConfigError."""
    settings = dict.fromkeys(each.tls for each in config.listener_settings)
    loaded = {tls: _load(tls, config.tls) for tls in settings if tls.enabled}
    for each in config.listener_settings:
        if each.encrypted and each.tls.minimum_version == "1.1":
            log.warning("%s accepts TLS 1.1 and weak signatures (tls.minimum_version)", each.address)
    return loaded


def _load(tls: Tls, top_level: Tls) -> tuple[ssl.SSLContext, RevocationList]:
    from broker.config.psk_file import read_keys
    from broker.transport.tls import server_context

    # A listener that turns client certificates off still inherits the files for them.
    opts_out = tls.client_certificates == "none" and tls != top_level and tls.client_ca == top_level.client_ca
    keys = read_keys(tls.psk_file) if tls.psk_file else None
    context = server_context(
        tls.certificate,
        tls.key or tls.certificate,
        chain=tls.chain,
        client_ca=None if opts_out else tls.client_ca or None,
        client_certificates=tls.client_certificates,
        minimum=tls.minimum_version,
        ciphers=tls.ciphers or None,
        pre_shared_keys=keys,
        psk_hint=tls.psk_hint,
    )
    revoked = load_crl(context, tls.crl) if tls.crl and not opts_out else RevocationList()
    revoked.current_keys = keys or {}
    return context, revoked


def warn_about_unused_tls(config: Config) -> None:
    """Log each plain listener whose operator seems to expect TLS."""
    has_tls_listener = config.http.encrypted or any(each.encrypted for each in config.listener_settings)
    for each in config.listener_settings:
        is_for_others = has_tls_listener and each.tls == config.tls
        has_files = each.tls.enabled or each.tls.key or each.tls.client_ca
        if has_files and not each.encrypted and not is_for_others:
            log.warning("%s is not encrypted: TLS settings apply only to tls:// and wss://", each.address)
