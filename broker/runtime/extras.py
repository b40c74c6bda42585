"""The advice for a missing optional library."""

from __future__ import annotations

import os
import sys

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
