"""How a handler is called, and the patterns that combine the handlers of one event.

An event is a callable object that takes the arguments of its method in `HookBase`. A handler fails if it
raises anything but a MqttError or exceeds the timeout. Failures are logged. Where a handler decides on a
request, they also refuse it with 0x83.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Sequence
from types import CoroutineType
from typing import Any, Generic, TypeVar, TypeVarTuple

from broker.errors import MqttError
from broker.hook.base import ClientInfo, HookBase
from broker.hook.cancellation import wait_for_hook
from broker.hook.context import HookContext, HookContexts
from broker.hook.eager import StartedCoroutine, as_coroutine, start_eagerly
from broker.hook.validation import (
    HookMethod,
    check_notification_result,
    check_verdict,
    hook_failure_error,
    is_refusal,
    log_hook_failure,
    warn_once,
)
from broker.packet.message import Message

T = TypeVar("T")
Args = TypeVarTuple("Args")


class HookCaller:
    """Calls single handlers of *hooks*, each in its context and with the timeout."""

    def __init__(self, hooks: Sequence[HookBase], timeout_seconds: float) -> None:
        self.hooks = tuple(hooks)
        self._timeout_seconds = timeout_seconds
        self.contexts = HookContexts()
        self.outside_task = False  # true while the broker runs in an I/O callback instead of a task

    def call_now(self, method: HookMethod, args: tuple[Any, ...] = ()) -> Any:
        """Return the result of a handler that must not wait."""
        result = self.contexts.select(args[0] if args else None).run(method.call, *args)
        if isinstance(result, CoroutineType):
            result.close()
            raise TypeError(f"{method.event} must not return a coroutine: it is not awaited")
        return result

    def notify_now(self, method: HookMethod, args: tuple[Any, ...]) -> None:
        """Like `call_now`, but a failure is only logged."""
        try:
            result = self.call_now(method, args)
            if result is not None:
                check_notification_result(method, result)
        except (Exception, asyncio.CancelledError):
            log_hook_failure(method)

    async def call(self, method: HookMethod, *args: Any) -> Any:
        """Return the result of a handler that may wait. One that never suspends needs no timeout."""
        context = self.contexts.select(args[0] if args else None)
        try:
            result = context.run(self.start, context.run(method.call, *args), context)
        except asyncio.CancelledError as error:
            raise RuntimeError("the hook raised CancelledError, but its task was not cancelled") from error
        return await self.wait(result) if isinstance(result, StartedCoroutine) else result

    def start(self, result: Any, context: HookContext) -> Any:
        """Return a handler's final *result*, or a StartedCoroutine for `wait`. Call this inside *context*.

        Outside a task the first step is put off, because it may need one, as `asyncio.timeout` does.
        """
        if result is None or isinstance(result, Message):
            return result
        if not isinstance(result, CoroutineType):
            if not inspect.isawaitable(result):
                return result
            result = as_coroutine(result)
        if self.outside_task:
            return StartedCoroutine(result, None, context)
        return start_eagerly(result, context)

    async def wait(self, started: StartedCoroutine) -> Any:
        """Await *started* with the timeout. Outside a task, yield first so that the broker creates one."""
        if self.outside_task:
            try:
                await asyncio.sleep(0)
            except BaseException:
                started.close()
                raise
        return await wait_for_hook(started, self._timeout_seconds)

    def decide(self, method: HookMethod, *args: Any) -> Awaitable[Any]:
        """Like `call`, but a failure raises the MqttError that refuses the request."""
        return refuse_on_failure(method, self.call(method, *args))

    async def notify(self, method: HookMethod, *args: Any) -> None:
        """Like `call`, but a failure is only logged."""
        try:
            check_notification_result(method, await self.call(method, *args))
        except Exception:
            log_hook_failure(method)


async def refuse_on_failure(method: HookMethod, pending: Awaitable[Any]) -> Any:
    try:
        return await pending
    except MqttError:
        raise
    except Exception as error:
        raise hook_failure_error(method) from error


class Event(Generic[*Args]):
    """The handlers that override *declared*, a method of `HookBase`, in the order of their hooks."""

    def __init__(self, caller: HookCaller, declared: Callable[[HookBase, *Args], Any]) -> None:
        name = declared.__name__
        self._caller = caller
        self.handlers = tuple(
            HookMethod(hook, name, position)
            for position, hook in enumerate(caller.hooks)
            if name in hook.provides
        )
        self.is_handled = bool(self.handlers)  # lets hot paths skip the call


class FirstRefusal(Event[*Args]):
    """Each handler returns a verdict. The first refusal raises MqttError."""

    async def __call__(self, *args: *Args) -> None:
        for method in self.handlers:
            check_verdict(method, await self._caller.decide(method, *args))


class TransformChain(Event[ClientInfo, T]):
    """Each handler gets the result of the previous one, which *validate* returns or refuses."""

    def __init__(
        self,
        caller: HookCaller,
        declared: Callable[[HookBase, ClientInfo, T], Awaitable[T]],
        validate: Callable[[HookMethod, Any], T],
    ) -> None:
        super().__init__(caller, declared)
        self._validate = validate

    async def __call__(self, client: ClientInfo, value: T) -> T:
        for method in self.handlers:
            value = self._validate(method, await self._caller.decide(method, client, value))
        return value


class NotifyAll(Event[*Args]):
    """Every handler is called and awaited. None can refuse."""

    async def __call__(self, *args: *Args) -> None:
        for method in self.handlers:
            await self._caller.notify(method, *args)


class NotifyAllNow(Event[*Args]):
    """Every handler is called, and must not wait. None can refuse."""

    def __call__(self, *args: *Args) -> None:
        for method in self.handlers:
            self._caller.notify_now(method, args)


class FirstProvider(Event[*Args]):
    """Only the first handler is called, and there must be one. It refuses by raising MqttError."""

    async def __call__(self, *args: *Args) -> None:
        await self._caller.decide(self.handlers[0], *args)


class AllMustPass(Event[*Args]):
    """The result is True only if every handler returns True, and None if one fails.

    With *may_raise*, a MqttError counts as False instead of as a failure.
    """

    def __init__(
        self, caller: HookCaller, declared: Callable[[HookBase, *Args], bool], *, may_raise: bool = False
    ) -> None:
        super().__init__(caller, declared)
        self._contexts = caller.contexts
        self._may_raise = may_raise

    def __call__(self, *args: *Args) -> bool | None:
        for method in self.handlers:
            try:
                result = self._contexts.initial.copy().run(method.call, *args)
            except (Exception, asyncio.CancelledError) as error:
                if self._may_raise and isinstance(error, MqttError):
                    return False
                log_hook_failure(method)
                return None
            if result is not True:
                if not is_refusal(result):
                    warn_once(method, result, "so the message is not delivered; return True or False")
                return False
        return True
