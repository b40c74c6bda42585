"""The [store] section."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Literal

from broker.config.schema import (
    Like,
    Section,
)

FilterLevels = Annotated[
    tuple[str, ...],
    Like(r"(?s:.+)=(always|normal|never)", 'texts like "sensors/#=normal", with always, normal or never'),
]


@dataclass(frozen=True, slots=True, kw_only=True)
class Store(Section):
    """Where sessions, their messages, retained messages and wills outlive the process."""

    path: str = ""  # a file; ":memory:": nowhere; empty: the daemon's own file, nowhere when embedded
    fsync: Literal["always", "normal", "never"] = "always"  # what an acknowledged message survives
    fsync_for: FilterLevels = ()  # texts "filter=level": another level for the topics that match
