"""Track whether a service works, pace the attempts to reach it, and tell the operator."""

from __future__ import annotations

import logging
from collections.abc import Callable
from math import inf
from typing import Final

from broker.runtime.backoff import Backoff
from broker.runtime.diagnostics import INTERVAL_SECONDS
from broker.runtime.timing import monotonic, sleep

MIN_FAILURES: Final = 2  # in a row, before the service is listed as a problem
FORGET_AFTER_SECONDS: Final = 300.0  # a service that is not being asked is not known to fail


class Health:
    """The state of the service *name*, which reads like "the HTTP callback (auth.http.url)".

    An outage is logged as a warning when it begins and then once a minute, and its end as information.
    """

    def __init__(
        self,
        name: str,
        logger: logging.Logger,
        clock: Callable[[], float] = monotonic,
        backoff: Backoff | None = None,
    ) -> None:
        self._name = name
        self._logger = logger
        self._clock = clock
        self._backoff = backoff or Backoff(first=0.1, maximum=5.0)
        self.cause = ""  # of the latest failure, or empty if the service has worked since
        self._failures = 0
        self._failed_at = -inf
        self._logged_at = -inf
        self._is_logged = False  # the log's last word is a failure

    def record_failure(self, cause: str) -> None:
        """Count a failed attempt. *cause* must contain no secret."""
        now = self._clock()
        self.cause = cause[:300]
        self._failures += 1
        self._failed_at = now
        # An outage that follows a recovery is news, but a service that alternates must not flood the log.
        is_new_outage = not self._is_logged and self._failures > MIN_FAILURES
        level = logging.DEBUG
        if now - self._logged_at >= INTERVAL_SECONDS or is_new_outage:
            level = logging.WARNING
            self._logged_at = now
            self._is_logged = True
        self._logger.log(level, "%s is failing: %s", self._name, self.cause)

    def record_success(self) -> None:
        if self._is_logged:
            self._is_logged = False
            self._logger.info("%s works again", self._name)
        self.cause = ""
        self._failures = 0
        self._backoff.reset()

    async def wait(self) -> None:
        """Sleep before the next attempt. The delay grows until a success, and has a random part."""
        await sleep(self._backoff.next_delay())

    def problems(self) -> list[str]:
        """Return the entry for the list of problems while the service keeps failing, or else nothing."""
        if self._failures < MIN_FAILURES or self._clock() - self._failed_at > FORGET_AFTER_SECONDS:
            return []
        return [f"{self._name} is failing: {self.cause}"]
