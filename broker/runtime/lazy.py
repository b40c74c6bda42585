"""Lets a program name a module, such as `broker.queues.api`, that nothing has imported yet."""

from collections.abc import Callable
from importlib import import_module
from importlib.util import find_spec


def import_on_access(package: str, **exports: tuple[str, ...]) -> Callable[[str], object]:
    """Return a `__getattr__` for *package* that imports its modules, and the *exports* of each."""

    def get_module(name: str) -> object:
        for module, names in exports.items():
            if name in names:
                return getattr(import_module(f"{package}.{module}"), name)
        if name.startswith("_") or not name.isidentifier() or find_spec(f"{package}.{name}") is None:
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        return import_module(f"{package}.{name}")

    return get_module
