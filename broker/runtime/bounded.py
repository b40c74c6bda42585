"""A cache whose keys come from clients, and whose size must therefore be limited."""

from __future__ import annotations

from collections.abc import Sized
from typing import TypeVar, cast

K = TypeVar("K")
V = TypeVar("V")


class BoundedCache(dict[K, V]):
    """A dict that is emptied when it is full. Read it as any dict, and add entries only with `store`.

    It keeps no order of use, so a hit is a plain lookup. The entries that are still needed come back with
    their next miss. A subclass may call `store` from `__missing__`.
    """

    def __init__(self, max_entries: int, max_key_length: int | None = None) -> None:
        """Keys must have a `len()` if *max_key_length* is given."""
        super().__init__()
        self.max_entries = max_entries
        self.max_key_length = max_key_length

    def store(self, key: K, value: V) -> V:
        """Cache *value*, unless *key* is too long. Return *value* in either case."""
        if self.max_key_length is not None and len(cast(Sized, key)) > self.max_key_length:
            return value
        if len(self) >= self.max_entries and key not in self:
            self.clear()
        self[key] = value
        return value
