"""Ask a web service whether a client may log in."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import json
import os
import ssl
from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from urllib.parse import urlsplit

from broker.auth.workers import Workers
from broker.config import HttpAuth
from broker.errors import ConfigError, MqttError, NotAuthorized, ReasonCode
from broker.hook.base import ClientInfo
from broker.hook.login import Login
from broker.transport.base import host_of

MAX_REQUESTS = 16  # in progress at once
MAX_CACHED_LOGINS = 100_000
MAX_ANSWER_BYTES = 64 * 1024


class HttpCallback:
    """Posts credentials to `auth.http.url` and nowhere else: it follows no redirect and uses no proxy."""

    def __init__(self, settings: HttpAuth, clock: Callable[[], float]) -> None:
        self._settings = settings
        self._clock = clock
        try:
            url = urlsplit(settings.url)
            port = url.port or (443 if url.scheme == "https" else 80)
        except ValueError:
            raise ConfigError("auth.http.url has an invalid host or port") from None
        connect: Callable[..., HTTPConnection] = HTTPConnection
        if url.scheme == "https":
            connect = partial(HTTPSConnection, context=ssl.create_default_context())
        self._connect = partial(connect, url.hostname or "", port, timeout=settings.timeout)
        self._target = (url.path or "/") + (url.query and f"?{url.query}")
        self._key = os.urandom(32)
        self._accepted: OrderedDict[bytes, float] = OrderedDict()  # expiry by request digest, oldest first
        self.workers = Workers("auth-http", MAX_REQUESTS)

    def prepare_reload(self) -> Callable[[], None]:
        return self._clear_cache

    def _clear_cache(self) -> None:
        self._accepted = OrderedDict()  # requests in progress still write to the old one

    async def verify(self, client: ClientInfo, user_name: str, password: bytes) -> Login:
        """Return the login. Raise NotAuthorized, or MqttError 0x88 if the service gives no verdict."""
        request = _encode_request(client, user_name, password)
        digest = hashlib.blake2s(request, key=self._key).digest()
        accepted = self._accepted
        now = self._clock()
        while accepted and (len(accepted) > MAX_CACHED_LOGINS or next(iter(accepted.values())) <= now):
            accepted.popitem(last=False)
        if digest not in accepted:
            await self._ask(request)
            accepted.setdefault(digest, self._clock() + self._settings.cache_time)
        return Login(user_name)

    async def _ask(self, request: bytes) -> None:
        timeout = self._settings.timeout
        try:
            async with asyncio.timeout(timeout):
                status, body = await self.workers.run(self._post, request)
        except TimeoutError:
            raise _unavailable(f"no answer within {timeout:g} s (auth.http.timeout)") from None
        except (OSError, HTTPException, UnicodeError) as error:
            raise _unavailable(getattr(error, "strerror", None) or type(error).__name__) from None
        result = _result(body) if status == 200 else None
        if status in (401, 403) or result == "deny":
            raise NotAuthorized("the HTTP callback refused the credentials (auth.http.url)")
        # A bare 200 is not enough: a wrong URL often leads to a page that answers every request with it.
        if status != 204 and result != "allow":
            raise _unavailable(f'got status {status}; expected 204, 401, 403, or 200 with a "result"')

    def _post(self, request: bytes) -> tuple[int, bytes]:
        headers = {"Content-Type": "application/json", "Connection": "close"}
        if self._settings.authorization:
            headers["Authorization"] = self._settings.authorization
        with contextlib.closing(self._connect()) as connection:
            connection.request("POST", self._target, request, headers)
            with connection.getresponse() as response:
                return response.status, response.read(MAX_ANSWER_BYTES)


def _encode_request(client: ClientInfo, user_name: str, password: bytes) -> bytes:
    try:
        text = password.decode()
    except UnicodeDecodeError:
        raise NotAuthorized("the HTTP callback needs a password in UTF-8") from None
    fields = {
        "username": user_name,
        "password": text,
        # Other front ends make up an ID for each connection, which would defeat the cache.
        "client_id": client.client_id if client.protocol == "mqtt" else "",
        "host": host_of(client.address),
        "listener": client.listener,
        "protocol": client.protocol,
    }
    return json.dumps(fields).encode()


def _result(body: bytes) -> object:
    try:
        return json.loads(body)["result"]
    except (ValueError, TypeError, KeyError, RecursionError):
        return None


def _unavailable(cause: str) -> MqttError:
    return MqttError(f"the HTTP callback failed: {cause}", ReasonCode.SERVER_UNAVAILABLE)
