"""Run a call in the application's event loop, while the test kit runs the broker in another."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from broker.errors import Unavailable
from broker.runtime.futures import resolve, start_task
from broker.runtime.threads import LOOP_CHECK_SECONDS, call_in_loop

CANCEL_SECONDS = 5.0  # the test may be blocking that loop while it stops the kit


async def call_in_other_loop(loop: asyncio.AbstractEventLoop, start: Callable[[], Awaitable[Any]]) -> Any:
    """Behave like `await start()`: pass on a cancellation, and return or raise what the call makes of it."""
    home = asyncio.get_running_loop()
    outcome: asyncio.Future[tuple[Any, BaseException | None]] = home.create_future()
    tasks: list[asyncio.Task[None]] = []
    is_cancelled = False

    async def run() -> None:
        try:
            result: tuple[Any, BaseException | None] = (await start(), None)
        except BaseException as error:  # a SystemExit would end the application's loop
            is_closing = tasks[0].cancelling() and not is_cancelled
            result = (None, Unavailable("the application's event loop has ended") if is_closing else error)
        call_in_loop(home, resolve, outcome, result)

    loop.call_soon_threadsafe(lambda: tasks.append(start_task(run())))
    try:
        while not outcome.done():
            if loop.is_closed():
                raise Unavailable("the application's event loop has ended")
            await asyncio.wait([outcome], timeout=LOOP_CHECK_SECONDS)
    except asyncio.CancelledError:
        is_cancelled = True
        if not loop.is_closed():
            loop.call_soon_threadsafe(lambda: tasks[0].cancel())
            await asyncio.wait([outcome], timeout=CANCEL_SECONDS if loop.is_running() else 0)
        if not outcome.done():
            raise
    value, error = outcome.result()
    if error is not None:
        raise error
    return value
