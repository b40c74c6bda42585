"""The [log] section."""

from dataclasses import dataclass
from typing import Literal

from broker.config.schema import Section

Level = Literal["debug", "info", "warning", "error"]
Format = Literal["text", "json"]


@dataclass(frozen=True, kw_only=True, eq=False, repr=False)
class Log(Section):
    """The daemon's log on standard error. An embedded broker uses its program's logging setup."""

    level: Level = "info"
    """Lowest severity to log."""
    format: Format = "text"
    """Write each record as a line of text or as a JSON object."""
