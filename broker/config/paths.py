"""Resolve the paths in settings."""

from __future__ import annotations

import logging
import os
import re

log = logging.getLogger("broker.config")

IN_MEMORY = ":memory:"


def resolve_path(path: str, folder: str = "") -> str:
    """Expand `~` and make *path* relative to *folder*, if one is given.

    Raises ValueError if *path* cannot name a file.
    """
    if path in ("", IN_MEMORY):
        return path
    if "\0" in path or re.match(r"[A-Za-z]:.*[\x01-\x1f]", path):
        raise ValueError("a path without control characters; put a Windows path in single quotes")
    return prefer_existing(path, os.path.join(folder, os.path.expanduser(path)))


def prefer_existing(literal: str, resolved: str) -> str:
    """Return *resolved*, unless a different file exists at *literal*.

    Version 0.1.0 took every path literally and relative to the working directory. An installation
    whose data is there must not start with an empty store.
    """
    if literal == resolved or not os.path.exists(literal):
        return resolved
    if os.path.realpath(literal) == os.path.realpath(resolved):
        return resolved
    existing = os.path.join(os.getcwd(), literal)
    log.warning("using the existing %s instead of %s; move it or set an absolute path", existing, resolved)
    return existing
