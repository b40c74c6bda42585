"""Reload files in two steps, so that either all of them take effect or none does.

A hook or service takes part by defining `prepare_reload()`. That method runs in a worker thread. It reads and
validates its files, changes nothing, and raises ConfigError or returns a function that applies the result.
The returned functions run together in the event loop and must not raise.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable


def prepare_all(parts: Iterable[object]) -> Callable[[], None]:
    """Prepare every part that can be reloaded, and return one function that applies them all."""
    steps = []
    for part in parts:
        if hasattr(part, "prepare_reload"):
            step = part.prepare_reload()
            if not callable(step):
                raise TypeError(f"{type(part).__name__}.prepare_reload must return a function")
            steps.append(step)

    def apply() -> None:
        for step in steps:
            step()

    return apply
