"""Retry with exponential back-off."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from typing import TypeVar

from broker.backoff import Backoff
from broker.broadcast.backend import QueueUnavailable
from broker.timing import sleep

T = TypeVar("T")
log = logging.getLogger("broker.broadcast")

FIRST_DELAY_SECONDS = 0.1
MAX_DELAY_SECONDS = 5.0


def make_backoff() -> Backoff:
    return Backoff(FIRST_DELAY_SECONDS, MAX_DELAY_SECONDS)


async def retry(operation: Callable[[], Awaitable[T]]) -> T:
    """Repeat *operation* for as long as it raises QueueUnavailable. Log the first failure."""
    backoff = make_backoff()
    level = logging.WARNING
    while True:
        try:
            return await operation()
        except QueueUnavailable as error:
            log.log(level, "%s; retrying", error)
            level = logging.DEBUG
        await sleep(backoff.next_delay())
