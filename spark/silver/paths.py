"""Paths into a decoded payload, spelled like the `field` of a point: `Messages[0].Timestamp`."""

from __future__ import annotations

import re
from functools import lru_cache
from typing import Any

Path = tuple[str, ...]  # the parts between dots; empty for the whole document

PART = re.compile(r"(?:`[^`]*`|[^.])+")
INDEXED = re.compile(r"(.*?)((?:\[\d{1,9}\])*)", re.DOTALL)


def parse_path(text: str) -> Path:
    return tuple(PART.findall(text) if "`" in text else text.split(".")) if text else ()


def spell_path(path: Path) -> str:
    return ".".join(f"`{key}`" if "." in key and "`" not in key else key for key in path)


@lru_cache(maxsize=1024)
def _key_and_indexes(part: str) -> tuple[str, tuple[int, ...]]:
    found = INDEXED.fullmatch(part)
    assert found is not None
    key = found[1]
    if key.startswith("`") and key.endswith("`"):
        key = key[1:-1].replace("``", "`")
    return key, tuple(map(int, re.findall(r"\d+", found[2])))


def lookup(document: Any, path: Path) -> Any:
    """Return the value at *path*, or None. A key that contains brackets wins over an index."""
    for part in path:
        if isinstance(document, dict) and part in document:
            document = document[part]
            continue
        key, indexes = _key_and_indexes(part)
        if key or not indexes:
            document = document.get(key) if isinstance(document, dict) else None
        for index in indexes:
            document = document[index] if isinstance(document, list) and index < len(document) else None
    return document


def without(document: Any, path: Path) -> Any:
    """Return a copy of *document* that lacks the key at *path*. Arrays are not entered."""
    if not path or not isinstance(document, dict) or path[0] not in document:
        return document
    copy = dict(document)
    if len(path) == 1:
        del copy[path[0]]
    else:
        copy[path[0]] = without(copy[path[0]], path[1:])
    return copy
