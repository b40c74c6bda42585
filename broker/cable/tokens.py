"""Authentication by JSON Web Token."""

from __future__ import annotations

import math
from typing import NamedTuple

from broker.cable.extras import missing_extra
from broker.diagnostics import quote
from broker.errors import NotAuthorized
from broker.transport.http11 import Request

ALGORITHMS = ["HS256", "HS384", "HS512"]
SUBPROTOCOL_PREFIX = "anycable-token."


class TokenExpired(NotAuthorized):
    """The client should fetch a new token and connect again."""


class Token(NamedTuple):
    identity: str
    user_name: str | None
    expires_at: float


class TokenVerifier:
    def __init__(self, secret: str) -> None:
        try:
            import jwt
        except ImportError as error:
            raise missing_extra("auth", "jwt_secret") from error
        self._decode = jwt.decode
        self._errors = (jwt.PyJWTError, ValueError, TypeError, OverflowError, RecursionError)
        self._secret = secret

    def verify(self, request: Request) -> Token | None:
        """Return the request's token, even if it has expired. Raise NotAuthorized if it is invalid."""
        text = _find_token(request)
        if not text:
            return None
        try:
            # Checking `iat` would refuse fresh tokens from an application whose clock is slightly ahead.
            claims = self._decode(text, self._secret, ALGORITHMS, {"verify_exp": False, "verify_iat": False})
            expires_at = float(claims.get("exp", math.inf))
        except self._errors as error:
            raise NotAuthorized(f"invalid token: {quote(str(error))}") from None
        identity = claims.get("ext")
        if not isinstance(identity, str):
            raise NotAuthorized('invalid token: the claim "ext" must be a string')
        return Token(identity, claims.get("sub"), expires_at)


def _find_token(request: Request) -> str | None:
    for offered in request.tokens("sec-websocket-protocol"):
        if offered.startswith(SUBPROTOCOL_PREFIX):
            return offered.removeprefix(SUBPROTOCOL_PREFIX)
    return request.only("x-jid") or request.parameters().get("jid")
