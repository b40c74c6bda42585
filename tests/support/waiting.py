"""Polling for a condition: `wait_until` blocks, and `until` is for asyncio.

Both return the condition's first true result, or raise AssertionError. *what* describes the failure.
Pass a function to compute the description only then, for example `log_file.read_text`.
A condition that is costly to check, such as a request to a server, needs a longer *interval* (in seconds).
"""

import asyncio
import itertools
import time

TIMEOUT_SECONDS = 60  # only catches hangs, so it is generous enough for a busy machine
MAX_LOOP_ITERATIONS = 20_000


def wait_until(condition, what="the condition", timeout=TIMEOUT_SECONDS, *, interval=0.02):
    """Block until *condition* holds."""
    deadline = time.monotonic() + timeout
    while not (result := condition()):
        if time.monotonic() >= deadline:
            raise _failure(what, f"{timeout} s")
        time.sleep(interval)
    return result


def wait_for_count(count, wanted, what="the count", timeout=TIMEOUT_SECONDS, *, interval=0.02):
    """Block until `count()` reaches *wanted*, and return the count. Each increase restarts the timeout."""
    highest = count()
    deadline = time.monotonic() + timeout
    while highest < wanted:
        if time.monotonic() >= deadline:
            raise _failure(what, f"{timeout} s at {highest} of {wanted}")
        time.sleep(interval)
        if (current := count()) > highest:
            highest = current
            deadline = time.monotonic() + timeout
    return highest


async def until(condition, what="the condition", timeout=TIMEOUT_SECONDS, *, interval=0.001):
    """Let the event loop run until *condition* holds.

    With `interval=0`, check after every iteration of the loop, and limit iterations instead of time.
    Use that for work that needs no timer or thread: a broker timeout then cannot make the test pass.
    """
    deadline = time.monotonic() + timeout
    iterations = itertools.count()
    while not (result := condition()):
        if interval and time.monotonic() >= deadline:
            raise _failure(what, f"{timeout} s")
        if not interval and next(iterations) >= MAX_LOOP_ITERATIONS:
            raise _failure(what, f"{MAX_LOOP_ITERATIONS} loop iterations")
        await asyncio.sleep(interval)
    return result


def _failure(what, limit):
    return AssertionError(f"still waiting after {limit}: {what() if callable(what) else what}")
