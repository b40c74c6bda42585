"""Calls between the broker's event loop and other threads."""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, TypeVar

from broker.errors import BrokerError
from broker.runtime.timing import sleep

T = TypeVar("T")

# An event loop does not announce that it has stopped, so a waiting caller checks at this interval.
LOOP_CHECK_SECONDS = 0.5
LOOP_STOPPED = (
    "the event loop that started the broker is not running; keep it running with serve() or run() "
    "while you use the broker"
)


def other_process_error(process_id: int) -> BrokerError:
    """Return the error for a call in a forked child of the process that runs the broker."""
    return BrokerError(
        f"the broker runs in another process ({process_id}), and this one was forked from it; start the "
        "broker after the fork (with gunicorn, omit --preload), or connect to it with an MQTT client"
    )


def running_loop() -> asyncio.AbstractEventLoop | None:
    """Return the event loop that is running in this thread, if any."""
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


def call_in_loop(loop: asyncio.AbstractEventLoop | None, callback: Callable[..., object], *args: Any) -> None:
    """Schedule *callback* if *loop* is running in another thread. Otherwise call it now."""
    if loop is not None and runs_in_other_thread(loop):
        with contextlib.suppress(RuntimeError):  # the loop has just been closed
            loop.call_soon_threadsafe(callback, *args)
    else:
        callback(*args)


def runs_in_other_thread(loop: asyncio.AbstractEventLoop) -> bool:
    """Return True if the caller must not touch the objects of *loop* directly."""
    return loop is not running_loop() and loop.is_running()


async def await_in_loop(loop: asyncio.AbstractEventLoop, work: Coroutine[Any, Any, T]) -> T:
    """Run *work* in another thread's *loop*. Raise BrokerError if that loop stops first."""
    if not loop.is_running() and not loop.is_closed():
        await sleep(LOOP_CHECK_SECONDS)  # its thread may be about to call run_forever()
    future = submit(loop, work)
    waiter = asyncio.wrap_future(future)
    try:
        while not (await asyncio.wait([waiter], timeout=LOOP_CHECK_SECONDS))[0] and loop.is_running():
            pass
        return _result(future)
    finally:
        waiter.cancel()


def in_this_loop(function: Callable[..., Awaitable[T]]) -> Callable[..., Awaitable[T]]:
    """Return a form of *function* that runs in this event loop when another thread's loop awaits it."""
    loop = asyncio.get_running_loop()

    async def call(*args: Any) -> T:
        return await function(*args)

    return lambda *args: asyncio.wrap_future(asyncio.run_coroutine_threadsafe(call(*args), loop))


def block_on_loop(loop: asyncio.AbstractEventLoop, function: Callable[[], T]) -> T:
    """Call *function* in another thread's *loop* and wait. Raise BrokerError if that loop stops first."""

    async def work() -> T:
        return function()

    return wait_for_result(loop, submit(loop, work()))


def wait_for_result(loop: asyncio.AbstractEventLoop, future: concurrent.futures.Future[T]) -> T:
    """Block until *future* from `submit` is done. Raise BrokerError if *loop* stops first."""
    try:
        while not future.done() and loop.is_running():
            with contextlib.suppress(TimeoutError, concurrent.futures.CancelledError):
                future.exception(LOOP_CHECK_SECONDS)
        return _result(future)
    finally:
        future.cancel()  # after Ctrl-C or a test's timeout


def submit(loop: asyncio.AbstractEventLoop, work: Coroutine[Any, Any, T]) -> concurrent.futures.Future[T]:
    """Start *work* in another thread's *loop*. Raise BrokerError if that loop is not running."""
    if loop.is_running():
        with contextlib.suppress(RuntimeError):  # the loop has just been closed
            return asyncio.run_coroutine_threadsafe(work, loop)
    work.close()
    raise BrokerError(LOOP_STOPPED)


def _result(future: concurrent.futures.Future[T]) -> T:
    if future.cancel():  # succeeds unless the work has finished
        raise BrokerError(LOOP_STOPPED)
    return future.result()


async def wait_despite_cancellation(future: asyncio.Future[Any]) -> None:
    """Wait until *future* is done. If the caller was cancelled meanwhile, raise CancelledError only then."""
    cancellation = None
    while not future.done():
        try:
            await asyncio.wait([future])
        except asyncio.CancelledError as error:
            cancellation = error
    if cancellation is not None:
        raise cancellation


async def acquire_in_thread(acquire: Callable[[], T], release: Callable[[], object]) -> T:
    """Like `asyncio.to_thread(acquire)`, but leave nothing acquired if the caller is cancelled.

    A thread cannot be interrupted, so cancellation waits for *acquire* and then calls *release*.
    """
    loop = asyncio.get_running_loop()
    acquiring = loop.run_in_executor(None, acquire)
    try:
        await wait_despite_cancellation(acquiring)
    except asyncio.CancelledError:
        if acquiring.exception() is None:
            await wait_despite_cancellation(loop.run_in_executor(None, release))
        raise
    return acquiring.result()
