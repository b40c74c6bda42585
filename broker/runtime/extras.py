"""The advice for an optional library that is missing or unsupported."""

from __future__ import annotations

import os
import sys

from broker.errors import ConfigError

# By the file that a tool leaves in the environments that it manages.
COMMANDS = {
    "pipx_metadata.json": "pipx install --force '.[{}]'",
    "uv-receipt.toml": "uv tool install '.[{}]' (add the extras that you already use)",
}


def needs_extra(feature: str, extra: str) -> str:
    """Return a message that says how to install an extra in this environment."""
    found = (command for name, command in COMMANDS.items() if os.path.exists(os.path.join(sys.prefix, name)))
    command = next(found, "pip install '.[{}]'").format(extra)
    return f"{feature} needs the `{extra}` extra: in the pybroker source folder, run {command}"


def require_methods(library_class: type, extra: str, *names: str) -> None:
    """Raise ConfigError if a library lacks a private method, whose override would silently do nothing."""
    for name in names:
        if not callable(getattr(library_class, name, None)):
            library = library_class.__module__.partition(".")[0]
            raise ConfigError(
                f"this version of {library} is not supported, because it lacks "
                f"{library_class.__name__}.{name}; install the `{extra}` extra with -c constraints.txt"
            )
