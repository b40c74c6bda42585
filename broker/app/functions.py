"""Inspect and call the functions of an application."""

from __future__ import annotations

import inspect
import sys
import typing
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, suppress
from contextvars import copy_context
from functools import partial
from pathlib import PurePath
from types import AsyncGeneratorType, CoroutineType, GeneratorType, SimpleNamespace
from typing import Any

from broker.app.middleware import django_connections, release_shared_django_connections, uses_django
from broker.embedding.arguments import check_callable
from broker.runtime.timing import thread_time

EMPTY = inspect.Parameter.empty
CPU_DECAY = 0.9  # for each call
INJECTION_PACKAGES = ("fastapi", "fast_depends", "faststream")
MARKER_NAMES = ("Depends", "Dependant", "Security", "Context", "Header", "Cookie", "Query", "Path", "Body")

Around = Sequence[Callable[[], AbstractContextManager[object]]]
RunInThread = Callable[[Callable[[], Any]], Awaitable[Any]]


def read_signature(function: Callable[..., Any]) -> inspect.Signature:
    """Return the signature, even if an annotation names a type that is defined later."""
    if sys.version_info >= (3, 14):
        from annotationlib import Format

        return inspect.signature(function, annotation_format=Format.FORWARDREF)
    return inspect.signature(function)


def find_origin(module: Mapping[str, Any]) -> str:
    """Return a module's path from the folder of its program, such as `billing/app/main.py`.

    Many programs have a `main.py`. A folder with a digit is left out, because it may be that of one release.
    """
    package = module.get("__package__")
    depth = 1 + len(package.split(".")) if package else 1
    parts = PurePath(module.get("__file__") or "").parts
    folder = [name for name in parts[-depth - 1 : -depth] if not any(map(str.isdigit, name))]
    return "/".join([*folder, *parts[-depth:]])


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
        self.origin = find_origin(self._globals)
        self._is_async = inspect.iscoroutinefunction(code_owner)
        self._wraps_coroutine = inspect.iscoroutinefunction(inspect.unwrap(code_owner))
        if inspect.isgeneratorfunction(code_owner) or inspect.isasyncgenfunction(code_owner):
            raise TypeError(f"{self.name} cannot use yield")
        bound = function.keywords if isinstance(function, partial) else {}
        self.parameters: dict[str, inspect.Parameter] = {}
        for name, parameter in read_signature(function).parameters.items():
            if parameter.kind is parameter.POSITIONAL_ONLY:
                raise TypeError(f"{self.name} cannot have the positional-only parameter {name}")
            if parameter.kind not in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD) and name not in bound:
                self.parameters[name] = parameter
                self._refuse_injection(name)

    def _refuse_injection(self, name: str) -> None:
        markers = [self.parameters[name].default]
        with suppress(Exception):  # an annotation that is never used need not be readable
            metadata = getattr(self.annotation(name, None), "__metadata__", ())
            markers += [
                each for each in metadata if not hasattr(each, "metadata")
            ]  # those only add constraints
        for kind in map(type, markers):
            is_marker = kind.__name__ in MARKER_NAMES
            if is_marker and kind.__module__.partition(".")[0] in INJECTION_PACKAGES:
                raise TypeError(
                    f"parameter {name} of {self.name} uses {kind.__name__}, but the broker injects no "
                    "dependencies; create the value in the function, or bind it with functools.partial"
                )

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

    async def call(self, arguments: Mapping[str, Any], in_thread: RunInThread, around: Around) -> Any:
        """Return the function's result, or None if one of *around* has suppressed its exception."""
        if self._is_async:
            result = await self._await(partial(self._function, **arguments), around)
        else:
            in_place = () if self._wraps_coroutine else around
            result = await in_thread(partial(copy_context().run, self._call_blocking, arguments, in_place))
            if inspect.isawaitable(result):  # from a decorator's plain wrapper
                result = await self._await(lambda: result, around if self._wraps_coroutine else ())
        if isinstance(result, GeneratorType | AsyncGeneratorType):  # a decorator has hidden the `yield`
            raise TypeError(f"{self.name} cannot use yield, or return a generator")
        return result

    async def _await(self, start: Callable[[], Awaitable[Any]], around: Around) -> Any:
        try:
            with ExitStack() as stack:
                for enter in around:
                    stack.enter_context(enter())
                result = await start()
                while isinstance(result, CoroutineType):  # a forgotten `await` would skip the work
                    result = await result
                return result
        except Exception:
            if uses_django():
                await release_shared_django_connections()
            raise

    def _call_blocking(self, arguments: Mapping[str, Any], around: Around) -> Any:
        started_at = thread_time()
        try:
            with ExitStack() as stack:
                if uses_django():
                    stack.enter_context(django_connections())
                for enter in around:
                    stack.enter_context(enter())
                return self._function(**arguments)
        except StopIteration as error:  # a future cannot hold it, so its waiter would wait for ever
            raise RuntimeError(f"{self.name} raised StopIteration") from error
        finally:
            self.cpu_seconds = max(CPU_DECAY * self.cpu_seconds, thread_time() - started_at)
