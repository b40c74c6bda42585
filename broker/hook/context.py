"""Chooses the `contextvars` context in which a hook runs.

The broker calls hooks from short-lived tasks and from I/O callbacks that serve many clients. The context that
is current there depends on timing and may be shared between clients, so hooks never run in it.
"""

from __future__ import annotations

from collections.abc import Callable
from contextvars import Context, ContextVar, copy_context
from typing import Any

# The `id` of the connection whose hook is running, or has started the current task or thread.
_owner_id: ContextVar[int] = ContextVar("pybroker_connection", default=0)


class ConnectionContext:
    """The context of one connection. Unlike a `Context`, it can be entered recursively."""

    __slots__ = ("entered", "variables")

    def __init__(self, context: Context | None = None) -> None:
        self.variables = Context() if context is None else context
        self.entered = False

    def run(self, function: Callable[..., Any], *args: Any) -> Any:
        if self.entered:  # a hook called the broker, which calls another hook for the same client
            return self.variables.copy().run(function, *args)
        self.entered = True
        try:
            return self.variables.run(function, *args)
        finally:
            self.entered = False

    def __reduce__(self) -> tuple[type[ConnectionContext], tuple[()]]:
        """Leave the variables out when a `ClientInfo` is pickled: a `Context` does not support it."""
        return ConnectionContext, ()


HookContext = Context | ConnectionContext


class ContextOwner:
    """An object with its own context, kept in a plain slot so that `dataclasses.asdict` skips it."""

    __slots__ = ("_hook_context",)
    _hook_context: ConnectionContext  # unset until the first hook call


def is_context_of(subject: ContextOwner) -> bool:
    """Return True if the caller is one of the connection's hooks, or was started by one."""
    return _owner_id.get() == id(subject)


class HookContexts:
    """Creates the contexts for the hooks of one broker."""

    def __init__(self) -> None:
        self.initial = copy_context()  # never entered, only copied

    def select(self, subject: object) -> HookContext:
        """Return the context for a hook call whose first argument is *subject*."""
        if not isinstance(subject, ContextOwner):
            return self.initial.copy()
        return self.for_connection(subject)

    def for_connection(self, subject: ContextOwner) -> ConnectionContext:
        """Return the context of a connection, creating it on first use."""
        try:
            return subject._hook_context
        except AttributeError:
            subject._hook_context = ConnectionContext(self.initial.copy())
            subject._hook_context.variables.run(_owner_id.set, id(subject))
            return subject._hook_context
