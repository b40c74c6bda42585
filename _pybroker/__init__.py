"""The entry points of pybroker, under a name that no project uses for a module of its own."""

from __future__ import annotations

import os
import sys
from importlib.machinery import PathFinder
from importlib.util import module_from_spec

_FOLDER = os.path.dirname(os.path.abspath(__file__))


def main() -> int:
    """Run the `pybroker` command, even if a project's own `broker.py` comes first on the module path."""
    spec = PathFinder.find_spec("broker", [os.path.dirname(_FOLDER)])
    if "broker" not in sys.modules and spec is not None and spec.loader is not None:
        package = sys.modules["broker"] = module_from_spec(spec)
        spec.loader.exec_module(package)
    from broker.cli.main import main as run_command

    return run_command()


def pyinstaller_hook_folders() -> list[str]:
    """Tell PyInstaller where to find `hook-broker.py`."""
    return [os.path.join(_FOLDER, "pyinstaller")]
