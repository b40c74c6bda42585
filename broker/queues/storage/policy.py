"""Limits on one log and on a family of logs. A limit of 0 means no limit."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple

from broker.errors import QuotaExceeded


@dataclass(frozen=True, slots=True)
class Retention:
    """How much one log keeps. Times are in seconds."""

    maximum_messages: int = 0
    maximum_bytes: int = 0
    maximum_age: float = 0
    spare_age: float = 0  # like `maximum_age`, but only for records that no consumer waits for
    # At the message and byte limits, old records are dropped. These two refuse appends rather than drop:
    reject: bool = False  # a record that any cursor needs, or any record if there is no cursor
    keeps_jobs: bool = False  # a record that a group or a persistent consumer needs
    reports_unread: bool = False  # deleting a record that a cursor needs is a loss
    expiry: float = 0  # delete the log after this long without records, readers or cursors
    is_always_recorded: bool = False  # the settings ask for this stream, so it does not depend on readers

    def exceeded_limit(self, count: int, size: int) -> str:
        """Return the setting that this many records and bytes exceed, or ""."""
        if 0 < self.maximum_messages < count:
            return f"maximum_messages = {self.maximum_messages}"
        return f"maximum_bytes = {self.maximum_bytes}" if 0 < self.maximum_bytes < size else ""


class Unread(NamedTuple):
    """The oldest offset that some cursor has not acknowledged."""

    offset: int
    client_name: str
    finished: int = 0  # later records that do not count against the size limits
    may_drop: bool = False  # the client prefers losing old records to refusing new ones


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


def check_fits(name: str, retention: Retention, count: int, size: int, client_name: str = "") -> None:
    """Raise QuotaExceeded if a log cannot have *count* records of *size* bytes, which *client_name* needs."""
    if limit := retention.exceeded_limit(count, size):
        reason = "the queue is full" if count > 1 else "the message is larger than the queue"
        cause = (
            f"; {client_name!r:.100} has not acknowledged its messages" if client_name and count > 1 else ""
        )
        raise QuotaExceeded(
            f"cannot append to {name!r:.100}: {reason} ({limit}){cause}", reason_string=reason
        )
