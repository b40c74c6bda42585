"""Notices a mounted file that was replaced outside the container.

A bind mount keeps the file that it began with. Editors and `sed -i` put a new file in its place, so the
broker would go on reading and writing one that no longer has a name on the host.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from dataclasses import fields, is_dataclass

from broker.core.state import Core
from broker.errors import ConfigError

WARNING = (
    "{} was replaced outside this container, and the broker still sees the old file; "
    "restart the container, and mount the file's folder instead of the file"
)


def check_not_replaced(path: str) -> None:
    """Raise ConfigError if a change to *path* would never reach the host's file."""
    if os.path.realpath(path) in _orphaned_mounts():
        raise ConfigError(WARNING.format(path))


def find_replaced_files(core: Core) -> list[str]:
    """Return a warning for each such settings file, and each such file that the settings or hooks name."""
    orphans = _orphaned_mounts()
    if not orphans:
        return []
    of_hooks = (getattr(hook, name, None) for hook in core.hooks.all for name in ("path", "settings"))
    texts = _texts_in(
        (core.config, *of_hooks, *(getattr(each, "settings_file", None) for each in core.services))
    )
    used = {os.path.realpath(text) for text in texts if os.path.exists(text)}
    return [WARNING.format(path) for path in orphans if path in used or path.endswith(".toml")]


def _texts_in(value: object) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, tuple):
        for each in value:
            yield from _texts_in(each)
    elif is_dataclass(value):
        for field in fields(value):
            yield from _texts_in(getattr(value, field.name, None))


def _orphaned_mounts() -> list[str]:
    """Return the mount points whose source was deleted. See proc_pid_mountinfo(5)."""
    try:
        with open("/proc/self/mountinfo", "rb") as file:
            sources = {words[4]: words[3] for words in map(bytes.split, file)}  # the top mount comes last
    except OSError:  # not Linux
        return []
    return [
        os.fsdecode(re.sub(rb"\\([0-7]{3})", lambda escape: bytes([int(escape[1], 8)]), mount_point))
        for mount_point, source in sources.items()
        if source.endswith(b"//deleted")
    ]
