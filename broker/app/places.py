"""Lets a handler's call give up its place while it waits for the answer to a request.

A plain handler has one place. A silent device would otherwise hold up all others, and a handler that asks
one of its own topics would never get the answer.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

# Set for a call that may give up its place. Any thread can pass it the change in the number of requests.
count_requests: ContextVar[Callable[[int], None] | None] = ContextVar("count_requests", default=None)


@contextmanager
def step_aside() -> Iterator[None]:
    """Let another call of the current handler run meanwhile, if there is such a handler."""
    count = count_requests.get() or (lambda change: None)
    count(1)
    try:
        yield
    finally:
        count(-1)
