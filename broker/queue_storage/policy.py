"""Limits on one log and on a family of logs. A limit of 0 means no limit."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from broker.errors import QuotaExceeded


@dataclass(frozen=True, slots=True)
class Retention:
    """How much one log keeps. Times are in seconds."""

    maximum_messages: int = 0
    maximum_bytes: int = 0
    maximum_age: float = 0
    reject: bool = False  # refuse appends at the message and byte limits instead of dropping old records
    expiry: float = 0  # delete the log after this long without records, readers or cursors
    is_always_recorded: bool = False  # the settings ask for this stream, so it does not depend on readers


@dataclass(eq=False, slots=True)
class LogPolicy:
    """The limits and current usage of all logs with one name prefix."""

    retention_for: Callable[[str], Retention] = lambda name: Retention()
    maximum_logs: int = 0
    maximum_total_bytes: int = 0
    section: str = "logs"  # the settings section that error messages name
    is_history: bool = False  # at the limits, evict instead of refusing; see history.py
    count: int = field(default=0, init=False)
    overhead_bytes: int = field(default=0, init=False)  # the memory of these logs without their records
    size: int = field(default=0, init=False)  # bytes, including uncommitted records

    def check_room(self, new_logs: int, size: int) -> None:
        """Raise QuotaExceeded unless *new_logs* more logs and *size* more bytes fit."""
        section = self.section
        if new_logs and 0 < self.maximum_logs < self.count + new_logs:
            reason = f"too many {section}"
            setting = f"{section}.maximum_{section} = {self.maximum_logs}"
        elif size and 0 < self.maximum_total_bytes < self.size + size:
            reason = f"the {section} are full"
            setting = f"{section}.maximum_total_bytes = {self.maximum_total_bytes}"
        else:
            return
        raise QuotaExceeded(f"{reason} ({setting})", reason_string=reason)
