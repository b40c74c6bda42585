"""Ask a web service whether a client may log in."""

from __future__ import annotations

import hashlib
import json
import logging
import os
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import replace
from typing import Any
from urllib.parse import urlencode

from broker.auth.http import NoAnswer, WebService
from broker.auth.throttle import UnclearAnswer
from broker.config import HttpAuth
from broker.errors import MqttError, NotAuthorized, ReasonCode
from broker.hook.base import ClientInfo
from broker.hook.login import Login
from broker.hook.restrictions import read_expiry, read_rules
from broker.outgoing.health import Health
from broker.transport.base import host_of

MAX_REQUESTS = 16  # in progress at once
MAX_CACHED_LOGINS = 100_000
SOURCE = "the callback's answer"
OUTAGE_STATUSES = (408, 429, 502, 503, 504)  # these say nothing about the credentials
WRONG_URL_STATUSES = (404, 405)
CONTENT_TYPES = {"json": "application/json", "form": "application/x-www-form-urlencoded"}


class HttpCallback:
    """Posts credentials to `auth.http.url` and nowhere else."""

    def __init__(self, settings: HttpAuth, clock: Callable[[], float], wall: Callable[[], float]) -> None:
        self._settings = settings
        self._clock = clock
        self._wall = wall
        self.service = WebService(settings.url, "auth.http.url", settings.timeout, MAX_REQUESTS)
        self._headers = {"Content-Type": CONTENT_TYPES[settings.encoding]}
        if settings.authorization:
            self._headers["Authorization"] = settings.authorization
        self._health = Health("the HTTP callback (auth.http.url)", logging.getLogger("broker.auth"), clock)
        self._has_worked = False
        self._key = os.urandom(32)
        self._accepted: OrderedDict[bytes, tuple[float, Login]] = OrderedDict()  # by digest, oldest first

    def problems(self) -> list[str]:
        return self._health.problems()

    def prepare_reload(self) -> Callable[[], None]:
        return self._clear_cache

    def _clear_cache(self) -> None:
        self._accepted = OrderedDict()  # requests in progress still write to the old one

    async def verify(self, client: ClientInfo, user_name: str, password: bytes) -> Login:
        """Return the login. Raise NotAuthorized, or MqttError 0x88 if the service gives no verdict."""
        request = self._encode_request(client, user_name, password)
        digest = hashlib.blake2s(request, key=self._key).digest()
        accepted = self._accepted
        now = self._clock()
        while accepted and (len(accepted) > MAX_CACHED_LOGINS or next(iter(accepted.values()))[0] <= now):
            accepted.popitem(last=False)
        if digest in accepted and accepted[digest][1].expires_at > self._wall():
            return replace(accepted[digest][1])
        login = await self._ask(request, user_name)
        accepted.pop(digest, None)
        accepted[digest] = (self._clock() + self._settings.cache_time, login)
        return login

    def _encode_request(self, client: ClientInfo, user_name: str, password: bytes) -> bytes:
        try:
            fields = {"username": user_name, "password": password.decode()}
        except UnicodeDecodeError:
            raise NotAuthorized("the HTTP callback needs a password in UTF-8") from None
        # Other front ends make up an ID for each connection, which would defeat the cache.
        client_id = client.client_id if client.protocol == "mqtt" else ""
        if self._settings.format == "emqx":
            fields["client_id"] = client_id
            fields["host"] = host_of(client.address)
            fields["listener"] = client.listener
            fields["protocol"] = client.protocol
        else:
            fields["clientid"] = client_id
        return (urlencode(fields) if self._settings.encoding == "form" else json.dumps(fields)).encode()

    async def _ask(self, request: bytes, user_name: str) -> Login:
        try:
            status, body = await self.service.request("POST", self._headers, request)
        except NoAnswer as error:
            self._health.record_failure(str(error))
            cause = f"the HTTP callback failed: {error} (auth.http.url, auth.http.timeout)"
            raise MqttError(cause, ReasonCode.SERVER_UNAVAILABLE) from None
        try:
            login = self._read_answer(status, body, user_name)
        except NotAuthorized:
            self._record_verdict(status)
            raise
        except ValueError as error:
            self._health.record_failure(str(error))
            kind = MqttError if status in OUTAGE_STATUSES else UnclearAnswer
            raise kind(f"the HTTP callback failed: {error}", ReasonCode.SERVER_UNAVAILABLE) from None
        self._record_verdict(status)
        return login

    def _record_verdict(self, status: int) -> None:
        if status in WRONG_URL_STATUSES and not self._has_worked:
            self._health.record_failure(f"it has answered every login with status {status}; check the URL")
        else:
            self._has_worked = True
            self._health.record_success()

    def _read_answer(self, status: int, body: bytes, user_name: str) -> Login:
        """Raise NotAuthorized, or ValueError if the answer is no verdict."""
        if status in WRONG_URL_STATUSES and _parse_object(body) is None:
            raise ValueError(f"got status {status} without JSON, as from a proxy or a wrong URL")
        if 400 <= status < 500 and status not in OUTAGE_STATUSES:
            raise _refused(status)
        if self._settings.format != "emqx":
            _check_go_auth_answer(self._settings.format, status, body)
            return Login(user_name)
        answer = (_parse_object(body) if status == 200 else None) or {}
        if answer.get("result") in ("deny", "ignore"):
            raise _refused(status)
        # A bare 200 is not enough: a wrong URL often leads to a page that answers every request with it.
        if status != 204 and answer.get("result") != "allow":
            raise ValueError(f'got status {status}; expected 204, 4xx, or 200 with JSON that has a "result"')
        return Login(user_name, read_expiry(answer, SOURCE), read_rules(answer.get("acl"), SOURCE))


def _check_go_auth_answer(answer_format: str, status: int, body: bytes) -> None:
    if not 200 <= status < 300:
        raise ValueError(f"got status {status}")
    if answer_format == "go-auth-text" and body != b"ok":
        raise _refused(status)
    if answer_format == "go-auth-json":
        verdicts = [value for name, value in (_parse_object(body) or {}).items() if name.lower() == "ok"]
        if not verdicts:
            raise ValueError('expected a JSON object with "ok"')
        if any(verdict is not True for verdict in verdicts):
            raise _refused(status)


def _parse_object(body: bytes) -> dict[str, Any] | None:
    """Return None unless *body* is JSON. Any other value than an object counts as an empty one."""
    try:
        value = json.loads(body)
    except (ValueError, RecursionError):
        return None
    return value if isinstance(value, dict) else {}


def _refused(status: int) -> NotAuthorized:
    return NotAuthorized(f"the HTTP callback refused the credentials with status {status} (auth.http.url)")
