"""Tell whether a replay has made the retry of a job unnecessary.

A retry is a copy at the end of its queue. Suppose job 2 was retried as record 4, and its consumer then seeks
to 1. The consumer gets record 2 again, so it must skip record 4. It must not skip a retry that it asks for
during the replay.

Each placing of a cursor therefore begins a *generation*: a random text, a colon and the first offset. A copy
names the offset that it replaces, and the generation in which it was made. An older cursor's generation has
no offset, and skips nothing.
"""

from __future__ import annotations

import os
from typing import NamedTuple


class Origin(NamedTuple):
    """The record that a retry replaces, and the generation of its consumer's cursor at that time."""

    offset: int
    generation: str


def new_generation(start: int) -> str:
    return f"{os.urandom(4).hex()}:{start}"


def is_replayed(origin: Origin, generation: str, oldest: int) -> bool:
    """Return True if a cursor has read *origin* again. A record below *oldest* may have gone unread."""
    start = generation.partition(":")[2]
    return generation != origin.generation and bool(start) and origin.offset >= max(int(start), oldest)
