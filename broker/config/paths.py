"""Resolve the paths in settings."""

from __future__ import annotations

import contextlib
import logging
import os
import re

from broker.config.file import read_text
from broker.errors import ConfigError

log = logging.getLogger("broker.config")

IN_MEMORY = ":memory:"
FILES_OF_INIT = ("broker.toml", "ca.pem", "server.pem", "passwords", "rules.acl")


def resolve_path(path: str, folder: str = "") -> str:
    """Expand `~` and make *path* relative to *folder*, if one is given.

    Raises ValueError if *path* cannot name a file.
    """
    if path in ("", IN_MEMORY):
        return path
    if "\0" in path or re.match(r"[A-Za-z]:.*[\x01-\x1f]", path):
        raise ValueError("a path without control characters; put a Windows path in single quotes")
    resolved = os.path.join(folder, os.path.expanduser(path))
    if folder and _is_other_file(path, resolved):
        has_owner = _belongs_elsewhere(path, folder)
        if has_owner and os.path.lexists(resolved):
            return resolved
        if has_owner or os.path.lexists(resolved):
            log.warning("using %s, not the %s of the working directory", resolved, path)
            return resolved
    return prefer_existing(path, resolved)


def prefer_existing(literal: str, resolved: str) -> str:
    """Return *resolved*, unless a different file exists at *literal*.

    Version 0.1.0 took every path literally and relative to the working directory. An installation
    whose data is there must not start with an empty store.
    """
    if not _is_other_file(literal, resolved):
        return resolved
    existing = os.path.join(os.getcwd(), literal)
    log.warning("using the existing %s instead of %s; move it or set an absolute path", existing, resolved)
    return existing


def _is_other_file(literal: str, resolved: str) -> bool:
    if literal == resolved or not os.path.exists(literal):
        return False
    return os.path.realpath(literal) != os.path.realpath(resolved)


def _belongs_elsewhere(path: str, folder: str) -> bool:
    """Return True if *path* in the working directory is not a file of the settings in *folder*."""
    import filecmp

    if all(os.path.exists(os.path.join(folder, name)) for name in FILES_OF_INIT):
        return True
    own = _settings_in(folder)
    for place in {os.curdir, os.path.dirname(path) or os.curdir}:
        names = _strings_in(_settings_in(place) - own)
        if os.path.abspath(path) in (os.path.abspath(os.path.join(place, name)) for name in names):
            return True
    # Two versions of another file, such as the passwords, also mean two installations.
    others = [name for name in _strings_in(own) - {path} if os.path.isfile(name)]
    _, differing, _ = filecmp.cmpfiles(os.curdir, folder, others)
    return bool(differing)


def _settings_in(folder: str) -> set[str]:
    from pathlib import Path  # a plain broker starts without it

    files = filter(os.path.isfile, Path(folder).glob("*.toml"))
    return {os.path.realpath(file) for file in files if file.name != "pyproject.toml"}


def _strings_in(files: set[str]) -> set[str]:
    """Return the quoted strings in these files, which may have syntax errors."""
    strings: set[str] = set()
    for file in files:
        with contextlib.suppress(ConfigError):
            matches = re.finditer(r"""#.*|(["'])(?:unix:)?(.*?)\1""", read_text(file))
            strings.update(match[2] for match in matches if match[2])
    return strings
