"""Inspect and call the functions of an application."""

from __future__ import annotations

import inspect
import typing
from collections.abc import Callable, Mapping
from contextvars import copy_context
from functools import partial
from types import SimpleNamespace
from typing import Any

from broker.auth.workers import Workers
from broker.embedding.arguments import check_callable
from broker.runtime.timing import thread_time

EMPTY = inspect.Parameter.empty
CPU_DECAY = 0.9  # for each call


class UserFunction:
    """A plain function, which runs in a thread, or a coroutine function. The constructor raises TypeError.

    Attributes:
        parameters: Those that can be passed by name.
        cpu_seconds: The processor time of the costliest among the recent calls in threads.
    """

    def __init__(self, function: Callable[..., Any]) -> None:
        check_callable("the decorated object", function)
        self._function = function
        self.cpu_seconds = 0.0
        inner = function.func if isinstance(function, partial) else function
        self.name: str = getattr(inner, "__name__", type(inner).__name__)
        code_owner = inner if inspect.isroutine(inner) else type(inner).__call__
        self._globals = getattr(inspect.unwrap(code_owner), "__globals__", {})
        self._is_async = inspect.iscoroutinefunction(code_owner)
        if inspect.isgeneratorfunction(code_owner) or inspect.isasyncgenfunction(code_owner):
            raise TypeError(f"{self.name} cannot use yield")
        bound = function.keywords if isinstance(function, partial) else {}
        self.parameters: dict[str, inspect.Parameter] = {}
        for name, parameter in inspect.signature(function).parameters.items():
            if parameter.kind is parameter.POSITIONAL_ONLY:
                raise TypeError(f"{self.name} cannot have the positional-only parameter {name}")
            if parameter.kind not in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD) and name not in bound:
                self.parameters[name] = parameter

    def annotation(self, name: str, default: Any) -> Any:
        """Return the type of a parameter, or *default* if it has none."""
        annotation = self.parameters[name].annotation
        if annotation is EMPTY:
            return default
        holder = SimpleNamespace(__annotations__={name: annotation})
        try:
            return typing.get_type_hints(holder, self._globals, include_extras=True)[name]
        except NameError as error:
            raise TypeError(
                f"cannot read the annotation of {name} in {self.name}: {error}; define or import the type "
                "at the top level of the module, above the function"
            ) from None

    async def call(self, arguments: Mapping[str, Any], workers: Workers) -> Any:
        """Return the function's result."""
        if self._is_async:
            return await self._function(**arguments)
        result = await workers.run(partial(copy_context().run, self._call_blocking, arguments))
        return await result if inspect.isawaitable(result) else result  # from a decorator's plain wrapper

    def _call_blocking(self, arguments: Mapping[str, Any]) -> Any:
        started_at = thread_time()
        try:
            return self._function(**arguments)
        except StopIteration as error:  # a future cannot hold it, so its waiter would wait for ever
            raise RuntimeError(f"{self.name} raised StopIteration") from error
        finally:
            self.cpu_seconds = max(CPU_DECAY * self.cpu_seconds, thread_time() - started_at)
