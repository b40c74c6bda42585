"""AnyCable's tokens, which the application signs with a shared secret."""

from __future__ import annotations

from typing import Any, NamedTuple

from broker.config import Cable
from broker.errors import ConfigError, NotAuthorized
from broker.runtime.extras import needs_extra


class Token(NamedTuple):
    identity: str
    user_name: str | None
    expires_at: float
    acl: Any  # the claim, which has been validated


class CableTokens:
    """Verifies tokens with `cable.jwt_secret`, or else with `cable.secret`."""

    def __init__(self, settings: Cable) -> None:
        self._secret = settings.token_secret
        self.is_required = bool(settings.jwt_secret)
        if self.is_required:
            self._check_library("jwt_secret")

    def _check_library(self, setting: str) -> None:
        try:
            import jwt  # noqa: F401
        except ImportError as error:
            raise ConfigError(needs_extra(f"cable.{setting}", "auth")) from error

    def explain_unverified(self, text: str) -> str:
        """Return why `verify` has returned None for a required token."""
        from broker.auth.tokens import explain_unverified, secret_key

        return explain_unverified(text, [secret_key(self._secret)], "cable.jwt_secret")

    def verify(self, text: str) -> Token | None:
        """Return the token even if it has expired, or None if it is not ours. Raise NotAuthorized."""
        try:
            self._check_library("secret")
        except ConfigError as error:
            raise NotAuthorized(f"cannot verify the token: {error}") from None
        from broker.auth.tokens import secret_key, verify_token

        verified = verify_token(text, [secret_key(self._secret)])
        if verified is None:
            return None
        claims = verified.claims
        if not isinstance(claims.get("ext"), str):
            raise NotAuthorized('invalid token: the claim "ext" must be a string')
        subject = claims.get("sub")
        user_name = str(subject) if type(subject) in (str, int) else None
        return Token(claims["ext"], user_name, verified.expires_at, claims.get("acl"))
