"""TLS with pre-shared keys [RFC 4279], for which Python needs version 3.13.

Such a listener stays with TLS 1.2, as mosquitto's does. There a handshake that asked for a key cannot finish
without it. In TLS 1.3 it can go on with the certificate, so a client could name an identity without proof.
"""

from __future__ import annotations

import platform
import ssl
import threading
from collections.abc import Mapping
from typing import Any

from broker.errors import ConfigError
from broker.runtime.diagnostics import quote
from broker.transport.base import PreSharedKey
from broker.transport.failures import HandshakeError

# Those with forward secrecy come first. Small devices often have only the last kind.
PSK_CIPHERS = "kECDHEPSK:kDHEPSK:kPSK:!eNULL:!ARIA:!CAMELLIA"
MAX_SESSIONS = 20 * 1024  # as many as OpenSSL's cache holds


def supports_psk() -> bool:
    return getattr(ssl, "HAS_PSK", False)


class PskContext(ssl.SSLContext):
    """A server's context that knows which key each handshake has used."""

    def use_keys(self, keys: Mapping[str, bytes], hint: str) -> None:
        """Accept these keys, by identity. Raise ConfigError."""
        if not supports_psk():
            raise ConfigError(
                "TLS: tls.psk_file needs Python 3.13 or later, and an OpenSSL with pre-shared keys; "
                f"this is Python {platform.python_version()} with {ssl.OPENSSL_VERSION}"
            )
        if not any("PSK" in each["name"] for each in self.get_ciphers()):
            raise ConfigError("TLS: tls.ciphers has no suite for tls.psk_file; add PSK to it, or remove it")
        self._keys = keys
        self._requested = threading.local()  # a step may run in another thread
        self._sessions: dict[bytes, PreSharedKey | None] = {}  # by session ID, oldest first
        self.maximum_version = ssl.TLSVersion.TLSv1_2
        self.options |= ssl.OP_NO_TICKET  # a ticket would resume a session that has no ID here
        context: Any = self  # the method is new in Python 3.13
        try:
            context.set_psk_server_callback(self._find_key, hint or None)
        except ValueError:
            raise ConfigError("TLS: tls.psk_hint is too long") from None

    def _find_key(self, identity: str | None) -> bytes:
        self._requested.identity = identity or ""
        return self._keys.get(identity or "", b"")

    def take_requested_identity(self) -> str | None:
        """Return the identity that this thread's latest step named. Call this after every step."""
        identity: str | None = vars(self._requested).pop("identity", None)
        return identity

    def finish(self, tls: ssl.SSLObject, identity: str | None) -> PreSharedKey | None:
        """Return the key of a complete handshake, or None if it used none. Raise HandshakeError.

        A resumed session names no identity, so it gets that of its first handshake.
        """
        session_id = tls.session.id if tls.session else b""
        if tls.session_reused:
            if session_id not in self._sessions:
                raise HandshakeError("PSK session", "the resumed TLS session is too old; connect again")
            return self._sessions[session_id]
        key = None if identity is None else PreSharedKey(identity, self._keys[identity])
        self._sessions[session_id] = key
        if len(self._sessions) > MAX_SESSIONS:
            del self._sessions[next(iter(self._sessions))]
        return key

    def explain_failure(self, identity: str) -> HandshakeError:
        """Describe a handshake that failed after the client had named *identity*."""
        cause = "wrong pre-shared key" if identity in self._keys else "no pre-shared key"
        return HandshakeError(cause, f"TLS handshake failed: {cause} for {quote(identity)} (tls.psk_file)")
