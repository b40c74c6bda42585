"""Let the kit's event loop and the application's work together, although each has a thread of its own."""

from __future__ import annotations

import asyncio
import threading
from asyncio.tasks import _enter_task, _leave_task  # documented in "Extending asyncio"
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from typing import Any

from broker.runtime.threads import running_loop


@contextmanager
def waking_from_threads(loop: asyncio.AbstractEventLoop) -> Iterator[None]:
    """Let another thread wake the tasks of *loop*, as it does by setting a future or filling a queue."""
    call_soon = loop.call_soon

    def call_from_any_thread(*args: Any, **options: Any) -> asyncio.Handle:
        return (call_soon if running_loop() is loop else loop.call_soon_threadsafe)(*args, **options)

    vars(loop)["call_soon"] = call_from_any_thread
    try:
        yield
    finally:
        vars(loop).pop("call_soon", None)


@contextmanager
def using_task_factory(factory: Callable[..., asyncio.Task[Any]]) -> Iterator[None]:
    loop = asyncio.get_running_loop()
    previous = loop.get_task_factory()
    loop.set_task_factory(factory)
    try:
        yield
    finally:
        loop.set_task_factory(previous)


@contextmanager
def creating_tasks_in(loop: asyncio.AbstractEventLoop) -> Iterator[None]:
    """Give new tasks to *loop*, which needs `waking_from_threads`. The tasks start after the block."""
    has_ended = threading.Event()

    def create_task(_: object, work: Any, /, **options: Any) -> asyncio.Task[Any]:
        loop.call_soon_threadsafe(has_ended.wait)
        return asyncio.Task(work, loop=loop, name=options.get("name"), context=options.get("context"))

    try:
        with using_task_factory(create_task):
            yield
    finally:
        has_ended.set()


def run_other_tasks_until(future: Future[Any]) -> None:
    """Keep the running loop going during a call that is not awaited. Only asyncio's own loops allow this."""
    loop: Any = asyncio.get_running_loop()
    task = asyncio.current_task()
    if task is None or not hasattr(loop, "_run_once"):
        return
    ready_count = len(loop._ready)
    done = asyncio.wrap_future(future)
    _leave_task(loop, task)
    try:
        while not done.done():
            loop._run_once()
        done.exception()  # the caller gets it from *future*
    finally:
        _enter_task(loop, task)
        for _ in range(ready_count):  # the interrupted turn of the loop has counted its callbacks already
            loop.call_soon(lambda: None)
