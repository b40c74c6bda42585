"""Retry with exponential back-off."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from typing import TypeVar

from broker.broadcast.backend import QueueUnavailable
from broker.outgoing.health import Health
from broker.runtime.backoff import Backoff

T = TypeVar("T")
log = logging.getLogger("broker.broadcast")

FIRST_DELAY_SECONDS = 0.1
MAX_DELAY_SECONDS = 5.0


def make_backoff() -> Backoff:
    return Backoff(FIRST_DELAY_SECONDS, MAX_DELAY_SECONDS)


async def retry(operation: Callable[[], Awaitable[T]]) -> T:
    """Repeat *operation* for as long as it raises QueueUnavailable. Log that once a minute."""
    health = Health("the broadcast queue", log, backoff=make_backoff())
    while True:
        try:
            result = await operation()
        except QueueUnavailable as error:
            health.record_failure(f"{error}; retrying")
            await health.wait()
        else:
            health.record_success()
            return result
