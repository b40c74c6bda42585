"""Run the coroutines of an application's hooks in the event loop of its handlers.

That is the kit's loop, except while the application is inside `async with broker`. The broker itself stays in
the kit's thread, so that its clients stay connected and a test can block. What `init` opens belongs to one
loop, so the hooks are stopped in the old loop, and started again in the new one. With `start_hooks_with_app`,
the broker is offline at each move, so no hook is restarted.

The broker cannot wait for a plain method, which therefore stays in the kit's thread. Its tasks do move.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import threading
from collections.abc import Awaitable, Callable, Iterable
from contextlib import ExitStack
from contextvars import Context, copy_context
from functools import partial, wraps
from typing import Any

from broker.app.other_loop import call_in_other_loop
from broker.broker import Broker
from broker.hook.base import EVENTS, ClientInfo, HookBase
from broker.hook.eager import await_fully
from broker.runtime.futures import resolve, start_task
from broker.runtime.threads import call_in_loop, running_loop
from broker.testing.threads import creating_tasks_in, using_task_factory, waking_from_threads

log = logging.getLogger("broker.testing")

BLOCKED_SECONDS = 1.0  # after which the test is taken to block its own loop, as with a blocking MQTT client
REPEATED_INIT_ADVICE = (
    "The test broker calls init again when the application enters or leaves `async with broker`. "
    "To call init once, as in production, pass start_hooks_with_app=True to MqttBroker or the marker."
)


class HookLoop:
    """Wraps the methods that the application has defined in its hooks, until *cleanup* is closed."""

    def __init__(self, broker: Broker, cleanup: ExitStack, *, starts_with_app: bool) -> None:
        self._starts_with_app = starts_with_app
        self._broker = broker
        self._cleanup = cleanup
        self._kit_loop = asyncio.get_running_loop()
        self._hooks: list[HookBase] = []
        self._has_moved = asyncio.Event()
        self._has_moved.set()
        self._waking = cleanup.enter_context(ExitStack())
        self._leftovers = ExitStack()  # ends what `init` has begun, and `stop` need not end
        self._is_test_loop = False
        self._probe: asyncio.Future[None] | None = None  # done when the test's loop has run
        self._probe_deadline = 0.0

    @property
    def loop(self) -> asyncio.AbstractEventLoop | None:
        """The application's loop, while hooks run there."""
        return self._broker._application.loop if self._hooks else None

    def adopt(self, hooks: Iterable[HookBase]) -> None:
        """Take the hooks of the next start. Those that the package starts itself stay with the broker."""
        self._hooks = []
        self._leftovers.pop_all()
        for hook in hooks:
            kind = type(hook)
            if _is_internal(kind.__module__) or (
                kind.init is not HookBase.init and not _defines(hook, "init")
            ):
                continue
            self._hooks.append(hook)
            events = [name for name in (*EVENTS, "authenticate") if _defines(hook, name)]
            has_plain_event = not all(inspect.iscoroutinefunction(getattr(hook, name)) for name in events)
            starts_in_kit = self._starts_with_app and has_plain_event
            for name in (*events, "init", "stop"):
                if _defines(hook, name) and name not in vars(hook):
                    vars(hook)[name] = self._wrap(name, getattr(hook, name), starts_in_kit=starts_in_kit)
                    self._cleanup.callback(vars(hook).pop, name, None)

    async def move(self, loop: asyncio.AbstractEventLoop | None, thread: threading.Thread) -> None:
        """Restart the hooks in the *loop* of *thread*, or with None in the kit's."""
        hooks = self._broker._core.hooks
        is_online = self._broker._lifecycle.loop is not None
        started = [hook for hook in self._hooks if is_online and _defines(hook, "init")]
        self._has_moved.clear()
        try:
            await hooks._stop(started)
            self._leftovers.close()
            self._waking.close()
            self._broker._application.loop = loop
            self._is_test_loop = thread is threading.main_thread()
            self._probe = None
            if self.loop is not None:
                self._waking.enter_context(waking_from_threads(self.loop))
                self._waking.enter_context(waking_from_threads(self._kit_loop))
            for hook in started:
                await await_fully(hook.init(self._broker))
                hooks.caller.contexts.initial = copy_context()
        except Exception as error:
            error.add_note(REPEATED_INIT_ADVICE)
            raise
        finally:
            self._has_moved.set()

    def _wrap(self, name: str, method: Callable[..., Any], *, starts_in_kit: bool) -> Callable[..., Any]:
        """With *starts_in_kit*, a plain `init` or `stop` shares the thread of the hook's plain events."""

        @wraps(method)
        async def call_async(*args: Any, **options: Any) -> Any:
            start = partial(method, *args, **options)
            if running_loop() is not self._kit_loop:
                return await await_fully(start())
            if args and isinstance(args[0], ClientInfo):  # `init` itself may cause the other events
                await self._has_moved.wait()
            return await (self._init(start) if name == "init" else self._call(start))

        @wraps(method)
        def call_plain(*args: Any, **options: Any) -> Any:
            if running_loop() is not self._kit_loop:
                return method(*args, **options)
            if name in ("init", "stop") and not starts_in_kit:
                return call_async(*args, **options)
            if self.loop is None:
                return method(*args, **options)
            with creating_tasks_in(self.loop) if name == "init" else using_task_factory(self._create_task):
                result = method(*args, **options)
            return self._call(lambda: result) if inspect.iscoroutine(result) else result

        return call_async if inspect.iscoroutinefunction(method) else call_plain

    def _create_task(self, loop: object, work: Any, /, **options: Any) -> asyncio.Task[Any]:
        return start_task(self._call(lambda: work), context=options.get("context"))

    async def _init(self, start: Callable[[], Any]) -> None:
        application = self._broker._application
        tasks = asyncio.all_tasks()
        subscriptions = set(self._broker._locals._filters)
        handlers = set(application.handlers)
        await self._call(start)
        for task in asyncio.all_tasks() - tasks:
            frame = getattr(task.get_coro(), "cr_frame", None)
            if frame is not None and not _is_internal(frame.f_globals.get("__name__", "")):
                self._leftovers.callback(task.cancel)
        for subscription in self._broker._locals._filters.keys() - subscriptions:
            self._leftovers.callback(subscription.close)
        for key in application.handlers.keys() - handlers:
            self._leftovers.callback(self._remove_handler, key)

    def _remove_handler(self, key: str) -> None:
        if key in self._broker._application.handlers:
            self._broker._application.remove(key)

    async def _call(self, start: Callable[[], Any]) -> Any:
        """Call a method in the application's loop, and keep the context variables that it sets."""
        loop = self.loop
        if loop is None or not await self._is_responsive(loop):
            return await _await_once(start())

        async def run() -> tuple[Any, Context]:
            return await await_fully(start()), copy_context()

        result, context = await call_in_other_loop(loop, run)
        for variable, value in context.items():
            variable.set(value)
        return result

    async def _is_responsive(self, loop: asyncio.AbstractEventLoop) -> bool:
        """Return False if *loop* is closed, or the test is keeping it from running."""
        if loop.is_closed() or not self._is_test_loop:
            return loop.is_running()
        if self._probe is None or self._probe.done():
            self._probe = self._kit_loop.create_future()
            self._probe_deadline = self._kit_loop.time() + BLOCKED_SECONDS
            loop.call_soon_threadsafe(call_in_loop, self._kit_loop, resolve, self._probe)
        done, _ = await asyncio.wait([self._probe], timeout=self._probe_deadline - self._kit_loop.time())
        if not done:
            log.info("the test blocks its event loop, so a hook runs in another; use asyncio.to_thread")
        return bool(done)


async def _await_once(result: Awaitable[Any] | object) -> Any:
    return await result if inspect.isawaitable(result) else result


def _defines(hook: HookBase, name: str) -> bool:
    """Return True if the application has written this method of the hook's class."""
    method = getattr(type(hook), name, None)
    return inspect.isroutine(method) and not _is_internal(method.__module__)


def _is_internal(module: str) -> bool:
    return module.startswith(("broker.", "asyncio."))
