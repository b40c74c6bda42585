"""The public keys of a token issuer, from a file or a URL. Importing this needs the extra `auth`."""

from __future__ import annotations

import asyncio
import json
import logging
import re
from collections.abc import Callable
from contextlib import suppress
from math import inf
from typing import Any

from broker.auth.http import NoAnswer, WebService
from broker.config.file import read_text
from broker.errors import ConfigError, MqttError, ReasonCode
from broker.outgoing.health import Health
from broker.runtime.extras import needs_extra
from broker.runtime.futures import start_task
from broker.runtime.timing import sleep

try:
    import jwt
    from cryptography import x509
    from cryptography.exceptions import UnsupportedAlgorithm
    from cryptography.hazmat.primitives.asymmetric import ec, ed448, ed25519, rsa
    from cryptography.hazmat.primitives.serialization import load_pem_public_key
except ImportError:
    raise ConfigError(needs_extra("auth.jwt", "auth")) from None

log = logging.getLogger("broker.auth")

# The key decides which algorithms are allowed. A token must not be able to choose [RFC 8725 3.1].
ALGORITHMS: dict[type, list[str]] = {
    rsa.RSAPublicKey: ["RS256", "RS384", "RS512", "PS256", "PS384", "PS512"],
    ec.EllipticCurvePublicKey: ["ES256", "ES384", "ES512"],
    ed25519.Ed25519PublicKey: ["EdDSA"],
    ed448.Ed448PublicKey: ["EdDSA"],
}
KEY_ERRORS = (jwt.PyJWTError, UnsupportedAlgorithm, ValueError, TypeError, AttributeError, KeyError)
PEM_BLOCK = re.compile(r"-----BEGIN ([A-Z ]+)-----[^-]+-----END \1-----")
MAX_KEYS = 100

FETCH_TIMEOUT_SECONDS = 5.0
FETCH_GAP_SECONDS = 1.0  # the least time between two requests, however many unknown tokens arrive
FRESH_SECONDS = 300.0
MAX_AGE_SECONDS = 24 * 3600.0  # how long the last keys outlive an outage of their server

Key = tuple[Any, list[str]]  # a secret or a public key, and the algorithms that it may verify


def read_keys(path: str) -> list[Key]:
    """Return the keys in a PEM file or a JSON Web Key Set. Raise ConfigError."""
    text = read_text(path)
    try:
        keys = _json_keys(text) if text.lstrip().startswith("{") else _pem_keys(text)
    except json.JSONDecodeError as error:
        raise ConfigError(f"{path}, line {error.lineno}: invalid JSON: {error.msg}") from None
    except KEY_ERRORS:
        keys = []
    if not keys or not all(algorithms for _, algorithms in keys):
        raise ConfigError(f"{path}: expected only RSA, EC or EdDSA public keys, as PEM or a JSON Web Key Set")
    return keys


def _with_algorithms(key: Any) -> Key:
    return key, next((names for kind, names in ALGORITHMS.items() if isinstance(key, kind)), [])


def _json_keys(text: str | bytes) -> list[Key]:
    """Skip the keys that cannot verify a signature [RFC 7517 5]."""
    document = json.loads(text)
    keys = []
    for each in document.get("keys", [document]):
        with suppress(*KEY_ERRORS):
            if each.get("use") != "enc":
                keys.append(_with_algorithms(jwt.PyJWK(each).key))
    return [key for key in keys if key[1]]


def _pem_keys(text: str) -> list[Key]:
    keys: list[Any] = []
    for block in PEM_BLOCK.finditer(text):
        if block[1] == "CERTIFICATE":
            keys.append(x509.load_pem_x509_certificate(block[0].encode()).public_key())
        else:
            keys.append(load_pem_public_key(block[0].encode()))
    if len(keys) != text.count("-----BEGIN"):
        raise ValueError("incomplete PEM block")
    return [_with_algorithms(key) for key in keys]


class RemoteKeys:
    """The key set at `auth.jwt.jwks_url`. Logins fetch it when they need it, and share one request."""

    def __init__(self, url: str, clock: Callable[[], float]) -> None:
        self._service = WebService(url, "auth.jwt.jwks_url", FETCH_TIMEOUT_SECONDS, 2)
        self._clock = clock
        self.keys: list[Key] = []
        self._fetched_at = -inf
        self._is_outdated = False  # since a reload
        self._next_request_at = -inf  # in the event loop's time
        self.health = Health("the key set (auth.jwt.jwks_url)", log, clock)
        self._task: asyncio.Task[None] | None = None

    def stop(self) -> None:
        if self._task is not None:
            self._task.cancel()
            self._task = None
        self._next_request_at = -inf
        self._service.stop()

    def expire(self) -> None:
        """Make the next login fetch the keys."""
        self._is_outdated = True

    async def current(self) -> list[Key]:
        """Return the keys, after renewing old ones. During an outage, do not wait for that."""
        if self._is_outdated or self._clock() - self._fetched_at > FRESH_SECONDS:
            task = self._start_request()
            if not self.health.cause:
                await asyncio.shield(task)
        return self.keys if self._clock() - self._fetched_at <= MAX_AGE_SECONDS else []

    async def renew(self) -> list[Key]:
        """Fetch the keys for a token that none has signed. Raise MqttError 0x88 if that fails."""
        await asyncio.shield(self._start_request())
        if self.health.cause:
            cause = f"cannot fetch the keys: {self.health.cause} (auth.jwt.jwks_url)"
            raise MqttError(cause, ReasonCode.SERVER_UNAVAILABLE)
        return self.keys

    def _start_request(self) -> asyncio.Task[None]:
        if self._task is None or self._task.done():
            self._task = start_task(self._fetch())
        return self._task

    async def _fetch(self) -> None:
        loop = asyncio.get_running_loop()
        await sleep(max(0.0, self._next_request_at - loop.time()))
        self._next_request_at = loop.time() + FETCH_GAP_SECONDS
        try:
            self.keys = await self._download()
        except NoAnswer as error:
            self.health.record_failure(str(error))
            return
        self.health.record_success()
        self._fetched_at = self._clock()
        self._is_outdated = False

    async def _download(self) -> list[Key]:
        headers = {"Accept": "application/json", "User-Agent": "pybroker"}
        status, body = await self._service.request("GET", headers, None)
        if status != 200:
            raise NoAnswer(f"got status {status}")
        try:
            if len(json.loads(body)["keys"]) > MAX_KEYS:
                raise NoAnswer(f"the set has more than {MAX_KEYS} keys")
            return _json_keys(body)
        except (*KEY_ERRORS, RecursionError):
            raise NoAnswer("the answer is not a JSON Web Key Set") from None
