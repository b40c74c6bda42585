"""Import the hooks and routers that the settings name."""

from __future__ import annotations

import importlib
import importlib.util
import os
import sys
import traceback
from collections.abc import Iterable
from operator import attrgetter
from types import ModuleType

from broker.errors import ConfigError
from broker.hook.base import HookBase


def load_hooks(references: Iterable[str]) -> list[HookBase]:
    """Return a hook for each "module:name" or "file.py:name". Raises ConfigError.

    The name is a HookBase instance, or a class or function that returns one when called without arguments.
    """
    return [_load_hook(reference) for reference in references]


def load_object(reference: str, noun: str, kind: type, *arguments: object) -> object:
    """Import an object, and call it with *arguments* unless it is a *kind*. Raise ConfigError."""
    location, _, name = reference.rpartition(":")
    try:
        module = _import_file(location) if location.endswith(".py") else importlib.import_module(location)
        found = attrgetter(name)(module)
        return found(*arguments) if callable(found) and not isinstance(found, kind) else found
    except Exception as error:
        cause = f"{type(error).__name__}: {error}{_user_code_position(error)}"
        raise ConfigError(f"cannot load {noun} {reference}: {cause}") from error


def _load_hook(reference: str) -> HookBase:
    hook = load_object(reference, "hook", HookBase)
    if not isinstance(hook, HookBase):
        raise ConfigError(
            f"cannot load hook {reference}: {type(hook).__name__} is not a subclass of HookBase"
        )
    return hook


def _import_file(path: str) -> ModuleType:
    """Import *path* once, without replacing another module of the same name."""
    path = os.path.realpath(path)
    name = os.path.basename(path).removesuffix(".py").replace(".", "_")
    while loaded := sys.modules.get(name):
        if getattr(loaded, "__file__", None) == path:
            return loaded
        name += "_"
    spec = importlib.util.spec_from_file_location(name, path)
    if spec is None or spec.loader is None:
        raise ImportError(f"{path} is not a Python file")
    module = sys.modules[name] = importlib.util.module_from_spec(spec)
    try:
        spec.loader.exec_module(module)
    except BaseException:
        del sys.modules[name]
        raise
    return module


def _user_code_position(error: Exception) -> str:
    for frame in reversed(traceback.extract_tb(error.__traceback__)):
        if frame.filename not in (__file__, importlib.__file__) and not frame.filename.startswith("<"):
            return f" ({frame.filename}, line {frame.lineno})"
    return ""
