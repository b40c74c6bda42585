"""Logs failed logins in a form that tools such as fail2ban can count."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable
from math import inf

from broker.errors import ReasonCode
from broker.runtime.diagnostics import quote

log = logging.getLogger("broker.client.login")

LOGIN_REASONS = frozenset(
    (
        ReasonCode.BAD_USER_NAME_OR_PASSWORD,
        ReasonCode.NOT_AUTHORIZED,
        ReasonCode.BANNED,
        ReasonCode.BAD_AUTHENTICATION_METHOD,
    )
)
INTERVAL_SECONDS = 60
MAX_LINES_PER_HOST = 20  # in one interval; well above the count at which a host is usually banned
MAX_LINES = 10_000


class LoginLog:
    """Writes one warning for each failure. The address comes first, where no client's text can imitate it."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._ends_at = -inf
        self._by_host: Counter[str] = Counter()
        self._line_count = 0

    def failed(self, address: str, client_id: str, cause: str) -> None:
        """The User Name is left out, because an unknown one may be a password in the wrong field."""
        now = self._clock()
        if now >= self._ends_at:
            self._ends_at = now + INTERVAL_SECONDS
            self._by_host.clear()
            self._line_count = 0
        host = address.rpartition(":")[0]
        if self._by_host[host] >= MAX_LINES_PER_HOST or self._line_count >= MAX_LINES:
            return
        self._by_host[host] += 1
        self._line_count += 1
        login = "failed login"
        if self._by_host[host] == MAX_LINES_PER_HOST or self._line_count == MAX_LINES:
            login += "; further ones are not logged for up to a minute"
        extra = {"address": address, "host": host.strip("[]")}
        log.warning("refused %s %s: %s (%s)", address, quote(client_id), cause, login, extra=extra)
