"""What runs around each call of a handler or a login function."""

from __future__ import annotations

import asyncio
import inspect
import sys
import traceback
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple

from broker.hook.base import ClientInfo
from broker.packet.message import Message

SKIPPED = object()


@dataclass(frozen=True, slots=True)
class Call:
    """One call of a handler or of the login function, as middleware sees it.

    Attributes:
        kind: `handler` or `login`.
        name: The name of the handler or function.
        messages: The message, or those of a batch. A login has none.
        client: The client that logs in, or None for a handler.
    """

    kind: Literal["handler", "login"]
    name: str
    messages: Sequence[Message] = ()
    client: ClientInfo | None = None


class Middleware:
    """A decorated generator function. The constructor raises TypeError."""

    def __init__(self, function: Callable[..., Any]) -> None:
        inner = inspect.unwrap(function)
        self.is_async = inspect.isasyncgenfunction(inner)
        if not (self.is_async or inspect.isgeneratorfunction(inner)):
            raise TypeError("middleware must be a function that yields once: def around(call): yield")
        self.make_context: Callable[[Call], Any] = function  # it may be a context manager already
        if inspect.isasyncgenfunction(function):
            self.make_context = asynccontextmanager(function)
        elif inspect.isgeneratorfunction(function):
            self.make_context = contextmanager(function)


class Around(NamedTuple):
    """The middleware of one call, outermost first.

    Running it returns SKIPPED if a layer skips the call, and None if one suppresses its exception.
    """

    call: Call
    layers: Sequence[Middleware]
    # Raises TimeoutError once the broker has given up the call, so that each layer sees that outcome.
    check_timeout: Callable[[], None] = lambda: None

    def select(self, is_async: bool) -> Around:
        if not self.layers:
            return self
        return self._replace(layers=[each for each in self.layers if each.is_async == is_async])

    def run_blocking(self, function: Callable[[], Any]) -> Any:
        with ExitStack() as stack:
            for layer in self.layers:
                try:
                    stack.enter_context(layer.make_context(self.call))
                except RuntimeError as error:
                    if _is_skip(error):
                        return SKIPPED
                    raise
                stack.callback(self.check_timeout)
            return function()

    async def run(self, start: Callable[[], Awaitable[Any]]) -> Any:
        if not self.layers:
            return await start()
        async with AsyncExitStack() as stack:
            for layer in self.layers:
                try:
                    if layer.is_async:
                        await stack.enter_async_context(layer.make_context(self.call))
                    else:
                        stack.enter_context(layer.make_context(self.call))
                except RuntimeError as error:
                    if _is_skip(error):
                        return SKIPPED
                    raise
                stack.push(self._explain_cancellation)
            return await start()

    def _explain_cancellation(self, kind: object, error: BaseException | None, trace: object) -> None:
        if isinstance(error, asyncio.CancelledError):
            self.check_timeout()


def _is_skip(error: RuntimeError) -> bool:
    """Return True if contextlib reports that the middleware itself has returned before its `yield`."""
    return str(error) == "generator didn't yield" and all(
        frame.f_globals["__name__"] in (__name__, "contextlib")
        for frame, _ in traceback.walk_tb(error.__traceback__)
    )


def uses_django() -> bool:
    return (
        hasattr(sys.modules.get("django.db"), "connections")
        and sys.modules["django.conf"].settings.configured
    )


def release_django_connections() -> None:
    """Do for this thread what Django does at both ends of a request, but leave a test's transaction open."""
    for connection in sys.modules["django.db"].connections.all(initialized_only=True):
        if not connection.in_atomic_block:
            connection.close_if_unusable_or_obsolete()


@contextmanager
def django_connections() -> Iterator[None]:
    release_django_connections()
    try:
        yield
    finally:
        release_django_connections()


async def release_shared_django_connections() -> None:
    """Coroutines query through one thread. Its connection would stay broken after an outage."""
    await sys.modules["asgiref.sync"].sync_to_async(release_django_connections)()
