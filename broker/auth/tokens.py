"""Verify JSON Web Tokens for every front end. Importing this raises ConfigError without the extra `auth`."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from math import inf, isnan
from typing import TYPE_CHECKING, Any, NamedTuple

from broker.auth.workers import Workers
from broker.config import JwtAuth
from broker.errors import ConfigError, NotAuthorized
from broker.hook.login import Login, LoginExpired, TopicRules
from broker.hook.restrictions import read_expiry, read_rules
from broker.runtime.diagnostics import quote
from broker.runtime.extras import needs_extra

try:
    import jwt
except ImportError:
    raise ConfigError(needs_extra("auth.jwt", "auth")) from None

if TYPE_CHECKING:
    from broker.auth.keys import Key

MAX_EXP_SECONDS = 10**12  # beyond the year 9999, and below any current time in milliseconds
HMAC_ALGORITHMS = ["HS256", "HS384", "HS512"]
# The broker checks `exp` and `aud` itself, and has no use for the others. RFC 7519 sets no rule for `iat`.
UNCHECKED_CLAIMS = {f"verify_{claim}": False for claim in ("exp", "aud", "iat", "sub", "jti")}
# PyJWT's own messages can quote parts of the token.
CAUSES: dict[type, str] = {
    jwt.ImmatureSignatureError: "is not valid yet (nbf, auth.jwt.leeway)",
    jwt.InvalidIssuerError: "is from another issuer (auth.jwt.issuer)",
}


class VerifiedToken(NamedTuple):
    claims: dict[str, Any]
    key: Key
    expires_at: float  # it may have passed
    rules: TopicRules | None


def secret_key(secret: str) -> Key:
    return secret.encode(errors="surrogateescape"), HMAC_ALGORITHMS


def _bind_key(key: Key, token: str | bytes) -> Any:
    """Return the key for the token's algorithm, if it allows that. PyJWT deprecates raw keys from 2.16 on."""
    material, algorithms = key
    key_type = getattr(jwt, "Key", None)
    if key_type is None:
        return material
    algorithm = jwt.get_unverified_header(token).get("alg")
    if algorithm not in algorithms:
        raise jwt.InvalidAlgorithmError("the key is not for this algorithm")
    return key_type.load(material, algorithm)


def verify_token(
    token: str | bytes, keys: Iterable[Key], settings: JwtAuth | None = None
) -> VerifiedToken | None:
    """Return the token's contents, or None if none of *keys* has signed it. Safe to call from any thread.

    Raise NotAuthorized for a faulty token. Without *settings*, any issuer and audience are accepted.
    """
    leeway = settings.leeway if settings else 0
    for key in keys:
        options: Any = dict(UNCHECKED_CLAIMS)
        try:
            claims = jwt.decode(
                token,
                _bind_key(key, token),
                key[1],
                options=options,
                issuer=(settings and settings.issuer) or None,
                leeway=leeway,
            )
        except (jwt.InvalidSignatureError, jwt.InvalidAlgorithmError, jwt.InvalidKeyError):
            continue
        except jwt.MissingRequiredClaimError as error:
            raise NotAuthorized(f"the token has no {error.claim} claim") from None
        except (jwt.PyJWTError, ValueError, TypeError, OverflowError, RecursionError) as error:
            cause = "has an invalid nbf claim" if "(nbf)" in str(error) else "is malformed"
            raise NotAuthorized(f"the token {CAUSES.get(type(error), cause)}") from None
        if settings is not None:
            _check_audience(claims, settings)
        expires_at = min(_read_exp(claims) + leeway, read_expiry(claims, "the token"))
        return VerifiedToken(claims, key, expires_at, read_rules(claims.get("acl"), "the token"))
    return None


def explain_unverified(token: str | bytes, keys: Iterable[Key], setting: str) -> str:
    """Return why `verify_token` has returned None for these keys of *setting*."""
    with suppress(jwt.PyJWTError, ValueError, RecursionError):
        algorithm = jwt.get_unverified_header(token).get("alg")
        if not any(algorithm in algorithms for _, algorithms in keys):
            return f"no key of {setting} is for the token's algorithm {quote(str(algorithm))}"
    return f"the token is not signed by any key of {setting}"


def _check_audience(claims: dict[str, Any], settings: JwtAuth) -> None:
    """Amazon Cognito's access tokens have no `aud`, and name their application in `client_id`."""
    accepted = (settings.audience, *settings.audiences) if settings.audience else settings.audiences
    named = claims.get("aud")
    if not (named or accepted):
        return
    if named is None:
        named = claims.get("client_id")
    if not named:
        raise NotAuthorized("the token has no aud claim")
    if not any(each in accepted for each in (named if isinstance(named, list) else [named])):
        raise NotAuthorized("the token is for another audience (auth.jwt.audience)")


def _read_exp(claims: dict[str, Any]) -> float:
    try:
        expires_at = float(claims.get("exp", inf))
    except (ValueError, TypeError, OverflowError):
        raise NotAuthorized("the token's exp claim is not a time") from None
    if isnan(expires_at):
        raise NotAuthorized("the token's exp claim is not a time")
    if "exp" in claims and expires_at >= MAX_EXP_SECONDS:
        raise NotAuthorized("the token's exp claim must be Unix time in seconds, not milliseconds")
    return expires_at


class Tokens:
    """The keys and rules of `[auth.jwt]`. The constructor raises ConfigError."""

    def __init__(self, settings: JwtAuth, workers: Workers, clock: Callable[[], float]) -> None:
        from broker.auth.keys import RemoteKeys

        self._settings = settings
        self._workers = workers
        self._local_keys: list[Key] = []
        self._remote = RemoteKeys(settings.jwks_url, clock) if settings.jwks_url else None
        self.prepare_reload()()

    def prepare_reload(self) -> Callable[[], None]:
        from broker.auth.keys import read_keys

        settings = self._settings
        keys = read_keys(settings.key_file) if settings.key_file else []
        if settings.secret:
            keys.append(secret_key(settings.secret))

        def apply() -> None:
            self._local_keys = keys
            if self._remote is not None:
                self._remote.expire()

        return apply

    def stop(self) -> None:
        if self._remote is not None:
            self._remote.stop()

    def problems(self) -> list[str]:
        return [] if self._remote is None else self._remote.health.problems()

    def has_key(self, key: Key) -> bool:
        return key in self._local_keys or (self._remote is not None and key in self._remote.keys)

    async def verify(self, token: bytes, now: float) -> tuple[Login, dict[str, Any]]:
        """Return the login and the claims. Raise NotAuthorized, or MqttError 0x88 without the keys."""
        verified = await self._verify_with(self._local_keys, token)
        if verified is None and self._remote is not None:
            verified = await self._verify_with(await self._remote.current(), token)
            verified = verified or await self._verify_with(await self._remote.renew(), token)
        if verified is None:
            keys = [*self._local_keys, *(self._remote.keys if self._remote else ())]
            raise NotAuthorized(explain_unverified(token, keys, "[auth.jwt]"))
        claims = verified.claims
        user_claim = self._settings.user_claim
        for required in ("exp", user_claim):
            if required not in claims:
                raise NotAuthorized(f"the token has no {required} claim")
        if verified.expires_at <= now:
            raise LoginExpired("the token has expired")
        user_name = claims[user_claim]
        if not user_name or not isinstance(user_name, str):
            raise NotAuthorized(f"the token's {user_claim} claim is empty or not a string")
        login = TokenLogin(user_name, verified.expires_at, verified.rules, tokens=self, key=verified.key)
        login.has_token_rules = verified.rules is not None
        return login, claims

    async def _verify_with(self, keys: list[Key], token: bytes) -> VerifiedToken | None:
        return await self._workers.run(partial(verify_token, token, keys, self._settings)) if keys else None


@dataclass(slots=True, kw_only=True, repr=False)
class TokenLogin(Login):
    tokens: Tokens
    key: Key

    def check(self) -> None:
        if not self.tokens.has_key(self.key):
            raise NotAuthorized("the key that signed the token was removed (auth.jwt)")
