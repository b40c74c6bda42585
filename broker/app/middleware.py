"""What runs around each call of a handler or a login function."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from typing import Any, Literal

from broker.hook.base import ClientInfo
from broker.packet.message import Message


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


Middleware = Callable[[Call], AbstractContextManager[object]]


def make_middleware(function: Callable[..., Any]) -> Middleware:
    """Raise TypeError."""
    if not inspect.isgeneratorfunction(inspect.unwrap(function)):
        raise TypeError("middleware must be a plain function that yields once: def around(call): yield")
    return contextmanager(function) if inspect.isgeneratorfunction(function) else function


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
