"""Finds the modules that hooks need, by reading their import statements. It runs none of their code."""

from __future__ import annotations

import ast
import os
import sys
from collections.abc import Iterable, Iterator, Sequence
from importlib.machinery import all_suffixes
from pathlib import Path
from typing import NamedTuple

ALWAYS_INSTALLED = sys.stdlib_module_names | {"broker"}


class HookModules(NamedTuple):
    files: dict[Path, Path]  # each with the folder from which it is imported
    elsewhere: list[str]  # the top-level modules that are in none of the folders


def find_hook_modules(references: Iterable[str], folders: Sequence[str]) -> HookModules:
    """Return the modules and packages in *folders* that the hooks name or import, also indirectly."""
    waiting: list[str] = []
    for reference in references:
        location = reference.rpartition(":")[0]
        waiting += _imports_of(Path(location)) if location.endswith(".py") else [location]
    found = HookModules({}, [])
    seen = set(ALWAYS_INSTALLED)
    while waiting:
        name = waiting.pop().partition(".")[0]
        if name in seen:
            continue
        seen.add(name)
        for folder in map(Path, folders):
            if files := _files_of(folder / name):
                found.files.update(dict.fromkeys(files, folder))
                waiting += (each for file in files if file.suffix == ".py" for each in _imports_of(file))
                break
        else:
            found.elsewhere.append(name)
    return found


def _files_of(stem: Path) -> list[Path]:
    """A package comes with its data. Without `__init__.py` it may hold anything, so only code counts."""
    if os.path.isfile(stem / "__init__.py"):
        return list(_files_below(stem))
    modules = [Path(f"{stem}{suffix}") for suffix in all_suffixes() if os.path.isfile(f"{stem}{suffix}")]
    return modules or [file for file in _files_below(stem) if file.suffix == ".py"]


def _files_below(package: Path) -> Iterator[Path]:
    for folder, children, names in os.walk(package, followlinks=True):
        if any(parent.samefile(folder) for parent in Path(folder).parents):  # a loop of links
            children.clear()
            continue
        children[:] = sorted(each for each in children if each != "__pycache__" and not each.startswith("."))
        yield from filter(os.path.isfile, (Path(folder, name) for name in sorted(names)))


def _imports_of(file: Path) -> Iterator[str]:
    try:
        tree = ast.parse(file.read_bytes())
    except (OSError, SyntaxError, ValueError):  # copying the file, or starting the broker, reports these
        return
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
            yield node.module
