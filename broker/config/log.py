"""The [log] section."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from broker.config.schema import (
    Section,
)

Level = Literal["debug", "info", "warning", "error"]
Format = Literal["text", "json"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Log(Section):
    """The daemon's logging; an embedded broker leaves logging to its program."""

    level: Level = "info"
    format: Format = "text"
