"""Retry with exponential back-off."""

from __future__ import annotations

import logging
import random
from collections.abc import Awaitable, Callable, Iterator
from typing import TypeVar

from broker.broadcast.backend import QueueUnavailable
from broker.timing import sleep

T = TypeVar("T")
log = logging.getLogger("broker.broadcast")

MIN_DELAY_SECONDS = 0.1
MAX_DELAY_SECONDS = 5.0


def backoff_delays() -> Iterator[float]:
    """Yield growing delays, randomized so that nodes do not all retry at the same moment."""
    delay = MIN_DELAY_SECONDS
    while True:
        yield delay
        delay = min(delay * random.uniform(1.5, 2.5), MAX_DELAY_SECONDS)


async def retry(operation: Callable[[], Awaitable[T]]) -> T:
    """Repeat *operation* for as long as it raises QueueUnavailable. Log the first failure."""
    delays = backoff_delays()
    level = logging.WARNING
    while True:
        try:
            return await operation()
        except QueueUnavailable as error:
            log.log(level, "%s; retrying", error)
            level = logging.DEBUG
        await sleep(next(delays))
