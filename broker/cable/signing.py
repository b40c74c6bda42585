"""Signed stream names and derived keys, in the formats of AnyCable."""

from __future__ import annotations

import base64
import hashlib
import hmac

from broker.web.json_text import dump, parse


def signature(secret: str, text: str) -> str:
    return hmac.digest(secret.encode(errors="surrogateescape"), text.encode(), "sha256").hex()


def derive_key(secret: str, purpose: str) -> str:
    """Return the key for "broadcast", "api" or "rpc", or an empty string if there is no secret."""
    return secret and signature(secret, f"{purpose}-cable")


def sign_stream_name(stream: str, secret: str) -> str:
    """Return the `signed_stream_name` that lets a client subscribe to *stream*."""
    encoded = base64.b64encode(dump(stream).encode()).decode()
    return f"{encoded}--{signature(secret, encoded)}"


def verify_stream_name(signed: object, secret: str) -> str | None:
    """Return the stream name, or None if *signed* is invalid."""
    if not (secret and isinstance(signed, str) and signed.isascii()):
        return None
    encoded, _, given = signed.partition("--")
    if not hmac.compare_digest(given, signature(secret, encoded)):
        return None
    try:
        stream = parse(base64.b64decode(encoded, validate=True))
    except ValueError:
        return None
    return stream if isinstance(stream, str) else None


def sid_digest(sid: str) -> str:
    """Return a name for a connection that, unlike its sid, is safe to log and to show to others."""
    return hashlib.sha256(sid.encode()).hexdigest()[:32]
