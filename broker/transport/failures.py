"""Failed TLS and WebSocket handshakes, explained for the operator's log."""

from __future__ import annotations

import ssl

# What to check after each OpenSSL error. The first key that occurs in the error's name applies.
_TLS_ADVICE = {
    "NO_SHARED_CIPHER": (
        'older devices need tls.ciphers = "DEFAULT"; also check whether the client needs an RSA key in '
        "tls.certificate, and whether both sides use pre-shared keys"
    ),
    "SIGNATURE_ALGORITHM": "the client does not support the key type of tls.certificate",
    "UNSUPPORTED_PROTOCOL": "the client's TLS version is below tls.minimum_version",
    "VERSION_TOO_LOW": "the client's TLS version is below tls.minimum_version",
    "ALERT_PROTOCOL_VERSION": "check tls.minimum_version",
    "DID_NOT_RETURN_A_CERTIFICATE": "tls.client_certificates is required",
    "CERTIFICATE_VERIFY_FAILED": "the client's certificate must be valid and signed by tls.client_ca",
    "ALERT": "check that the client trusts tls.certificate and uses a host name in it",
}
_HTTP_PREFIXES = (b"GET ", b"HEAD ", b"POST ", b"PUT ", b"OPTIONS ", b"PRI ")
PLAIN_HTTP = "HTTP without TLS"
PREFIX_BYTES = 8  # enough of a peer's first bytes to recognize its protocol


class HandshakeError(ConnectionError):
    """A handshake failed. *cause* groups failures for rate limiting and must come from a fixed set."""

    def __init__(self, cause: str, text: str) -> None:
        super().__init__(text)
        self.cause = cause


class SilentPeerError(ConnectionError):
    """The peer left or timed out without sending anything, as a health check does."""


def wrong_protocol(prefix: bytes, scheme: str, *, expects_tls: bool) -> HandshakeError | None:
    """Return an error if the peer's first bytes belong to another protocol than a *scheme* listener's."""
    if prefix.startswith(b"\x10"):
        spoken = "MQTT without TLS" if expects_tls else "MQTT without WebSocket"
        needed = "a tls:// address" if scheme == "wss" and not expects_tls else "a tcp:// address"
    elif prefix.startswith(_HTTP_PREFIXES) and expects_tls:
        spoken, needed = PLAIN_HTTP, "a ws:// address"
    elif prefix.startswith(b"\x16\x03") and not expects_tls:
        spoken, needed = "TLS", "a wss:// or tls:// address"
    elif prefix.startswith((b"PROXY ", b"\r\n\r\n\0\r\nQ")):
        return HandshakeError(
            "PROXY", "the peer speaks the PROXY protocol: set proxy.protocol and proxy.networks"
        )
    else:
        return None
    return HandshakeError(spoken, f"the client speaks {spoken}, which needs {needed} (setting listen)")


def tls_failure(error: ssl.SSLError) -> HandshakeError:
    """Describe an OpenSSL error in OpenSSL's own words, with the setting to check."""
    reason = error.reason or "UNKNOWN_ERROR"
    text = "TLS handshake failed: " + reason.lower().replace("_", " ")
    if isinstance(error, ssl.SSLCertVerificationError):
        text += f": {error.verify_message}"
    advice = next((advice for key, advice in _TLS_ADVICE.items() if key in reason), None)
    if "CRL" in text or "revoked" in text:
        advice = "see tls.crl, which needs a current list from each authority"
    return HandshakeError(reason, f"{text} ({advice})" if advice else text)


def interrupted(stage: str, prefix: bytes, error: OSError, seconds: float) -> ConnectionError:
    """Describe a *stage* that timed out or lost its connection. *prefix* is empty if nothing arrived."""
    if not prefix:
        return SilentPeerError(f"no {stage} was started")
    if isinstance(error, TimeoutError):
        text = f"the {stage} was not complete after {seconds:g} s (tls.handshake_timeout)"
        return HandshakeError(f"{stage} timeout", text)
    text = f"the client left during the {stage}"
    if prefix.startswith(b"\x16"):  # many clients reject a certificate without sending an alert
        text += f" ({_TLS_ADVICE['ALERT']})"
    return HandshakeError(f"{stage} abandoned", text)
