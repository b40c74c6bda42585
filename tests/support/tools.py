"""Declare that a test needs an external tool. A missing tool skips the test, or fails it under CI=true."""

from __future__ import annotations

import os
import shutil
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from types import ModuleType

import pytest

# tests/install.sh unpacks servers there. The programs that tests start need them too.
os.environ["PATH"] += os.pathsep + str(Path(__file__).parents[2] / "build/servers/bin")


def require(available: object, install: str) -> None:
    """Skip the test unless *available* is true. *install* names the packages that provide what it needs."""
    if available:
        return
    message = f"missing tool: install {install}"
    if os.environ.get("CI", "").lower() in ("true", "1"):
        pytest.fail(message, pytrace=False)
    pytest.skip(message, allow_module_level=True)


def require_tool(*names: str, install: str | None = None) -> str:
    """Return the path of the first program in *names* that is installed, or skip the test.

    *install* names the package, if it differs from the first name. Call this from a test or a fixture.
    """
    # Debian puts servers in sbin, which is not on an ordinary user's PATH.
    path = os.pathsep.join([os.environ.get("PATH", os.defpath), "/usr/local/sbin", "/usr/sbin"])
    program = next(filter(None, (shutil.which(name, path=path) for name in names)), "")
    require(program, install or names[0])
    return program


def require_module(name: str) -> ModuleType:
    """Import and return the module *name*, or skip the test."""
    require(find_spec(name), name)
    return import_module(name)
