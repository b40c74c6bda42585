"""Verify JSON Web Tokens. Importing this module raises ConfigError without the extra `auth`."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from broker.config import JwtAuth
from broker.config.file import read_text
from broker.errors import ConfigError, NotAuthorized
from broker.hook.login import Login

try:
    import jwt
    from cryptography import x509
    from cryptography.exceptions import UnsupportedAlgorithm
    from cryptography.hazmat.primitives.asymmetric import ec, ed448, ed25519, rsa
    from cryptography.hazmat.primitives.serialization import load_pem_public_key
except ImportError:
    raise ConfigError("auth.jwt needs the extra `auth`: pip install '.[auth]'") from None

# The key decides which algorithms are allowed. A token must not be able to choose [RFC 8725 3.1].
ALGORITHMS: dict[type, list[str]] = {
    bytes: ["HS256", "HS384", "HS512"],
    rsa.RSAPublicKey: ["RS256", "RS384", "RS512", "PS256", "PS384", "PS512"],
    ec.EllipticCurvePublicKey: ["ES256", "ES384", "ES512"],
    ed25519.Ed25519PublicKey: ["EdDSA"],
    ed448.Ed448PublicKey: ["EdDSA"],
}
# PyJWT's own messages can quote parts of the token.
CAUSES: dict[type, str] = {
    jwt.ExpiredSignatureError: "has expired",
    jwt.ImmatureSignatureError: "is not valid yet (auth.jwt.leeway)",
    jwt.InvalidAudienceError: "is for another audience (auth.jwt.audience)",
    jwt.InvalidIssuerError: "is from another issuer (auth.jwt.issuer)",
}
PEM_BLOCK = re.compile(r"-----BEGIN ([A-Z ]+)-----[^-]+-----END \1-----")


class Tokens:
    """The keys and rules of `[auth.jwt]`. The constructor raises ConfigError."""

    def __init__(self, settings: JwtAuth) -> None:
        self._settings = settings
        self.keys: list[Any] = []
        self.prepare_reload()()

    def prepare_reload(self) -> Callable[[], None]:
        settings = self._settings
        keys = _read_keys(settings.key_file) if settings.key_file else []
        if settings.secret:
            keys.append(settings.secret.encode())

        def apply() -> None:
            self.keys = keys

        return apply

    def verify(self, token: bytes) -> tuple[Login, dict[str, Any]]:
        """Return the login and the claims, or raise NotAuthorized. Safe to call from any thread."""
        settings = self._settings
        for key in self.keys:
            try:
                claims = jwt.decode(
                    token,
                    key,
                    _algorithms(key),
                    options={"require": ["exp", settings.user_claim]},
                    audience=settings.audience or None,
                    issuer=settings.issuer or None,
                    leeway=settings.leeway,
                )
                expires_at = float(claims["exp"]) + settings.leeway
            except (jwt.InvalidSignatureError, jwt.InvalidAlgorithmError, jwt.InvalidKeyError):
                continue
            except jwt.MissingRequiredClaimError as error:
                raise NotAuthorized(f"the token has no {error.claim} claim") from None
            except (jwt.PyJWTError, ValueError, TypeError, OverflowError, RecursionError) as error:
                raise NotAuthorized(f"the token {CAUSES.get(type(error), 'is malformed')}") from None
            user_name = claims[settings.user_claim]
            if not user_name or not isinstance(user_name, str):
                raise NotAuthorized(f"the token's {settings.user_claim} claim is empty or not a string")
            return TokenLogin(user_name, expires_at, tokens=self, key=key), claims
        raise NotAuthorized("the token is not signed by auth.jwt.secret or a key in auth.jwt.key_file")


@dataclass(slots=True, kw_only=True, repr=False)
class TokenLogin(Login):
    tokens: Tokens
    key: Any

    def check(self) -> None:
        if self.key not in self.tokens.keys:
            raise NotAuthorized("the key that signed the token was removed (auth.jwt.key_file)")


def _algorithms(key: Any) -> list[str]:
    return next((names for kind, names in ALGORITHMS.items() if isinstance(key, kind)), [])


def _read_keys(path: str) -> list[Any]:
    text = read_text(path)
    try:
        keys = _json_keys(text) if text.lstrip().startswith("{") else _pem_keys(text)
    except json.JSONDecodeError as error:
        raise ConfigError(f"{path}, line {error.lineno}: invalid JSON: {error.msg}") from None
    except (jwt.PyJWTError, UnsupportedAlgorithm, ValueError, TypeError, AttributeError, KeyError):
        keys = []
    if not keys or any(isinstance(key, bytes) or not _algorithms(key) for key in keys):
        raise ConfigError(f"{path}: expected only RSA, EC or EdDSA public keys, as PEM or a JSON Web Key Set")
    return keys


def _json_keys(text: str) -> list[Any]:
    document = json.loads(text)
    return [jwt.PyJWK(each).key for each in document.get("keys", [document]) if each.get("use") != "enc"]


def _pem_keys(text: str) -> list[Any]:
    keys: list[Any] = []
    for block in PEM_BLOCK.finditer(text):
        if block[1] == "CERTIFICATE":
            keys.append(x509.load_pem_x509_certificate(block[0].encode()).public_key())
        else:
            keys.append(load_pem_public_key(block[0].encode()))
    if len(keys) != text.count("-----BEGIN"):
        raise ValueError("incomplete PEM block")
    return keys
