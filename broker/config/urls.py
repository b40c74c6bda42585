"""What the URLs of forwards and of `[auth.sql]` have in common."""

import os
import re

SECRET = "{secret}"
SQLITE = "sqlite:///"
WRITTEN_PASSWORD = re.compile(r"(?i)^\w[\w+]*://[^/]*:[^/]*@|[?&]\w*(password|key|token)=")


def sqlite_path(url: str) -> str:
    """Return the file that *url* names, or "" if it is not one of SQLite."""
    return url.removeprefix(SQLITE) if url.startswith(SQLITE) else ""


def resolve_sqlite(url: str, folder: str) -> str:
    """Make the path of a SQLite file relative to *folder*. Raise ValueError."""
    path = sqlite_path(url)
    if "\0" in path or not re.fullmatch(r"(?!:memory:)[^?]+", os.path.basename(path)):
        raise ValueError("sqlite:///relative/file.db or sqlite:////absolute/file.db, without options")
    return SQLITE + os.path.join(folder, os.path.expanduser(path))
