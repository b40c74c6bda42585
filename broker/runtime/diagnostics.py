"""Helpers for log lines that peers can trigger."""

from __future__ import annotations

import logging
from collections.abc import Callable, Hashable

from broker.runtime.timing import monotonic

INTERVAL_SECONDS = 60.0
MAX_LINES_PER_INTERVAL = 20
MAX_QUOTED_CHARACTERS = 128


def quote(text: str | None) -> str:
    """Return a peer's text for use in a log line: quoted, escaped and shortened."""
    if text is None or len(text) <= MAX_QUOTED_CHARACTERS:
        return repr(text)
    return f"{text[:MAX_QUOTED_CHARACTERS]!r}... ({len(text)} characters)"


def describe_duration(seconds: float) -> str:
    """Return a rough length of time, such as `3 h 20 min`."""
    minutes = int(seconds) // 60
    hours = minutes // 60
    if hours >= 24:
        return f"{hours // 24} d {hours % 24} h".removesuffix(" 0 h")
    if hours:
        return f"{hours} h {minutes % 60} min".removesuffix(" 0 min")
    return f"{minutes} min" if minutes else f"{int(seconds)} s"


def log_event(logger: logging.Logger, template: str, *args: object) -> None:
    """Log a frequent line at INFO, which must be enabled, without searching the stack for the caller."""
    logger.handle(logger.makeRecord(logger.name, logging.INFO, "", 0, template, args, None))


class _Interval:
    __slots__ = ("ends_at", "subjects", "suppressed")

    def __init__(self) -> None:
        self.ends_at = float("-inf")
        self.subjects: set[Hashable] = set()
        self.suppressed = 0


class LogLimiter:
    """Logs each cause at most once a minute for each subject, and for at most 20 subjects a minute.

    Causes are limited separately, so a flood of one kind does not hide another. They must come from a
    fixed set. Subjects, such as client IDs or addresses, may be chosen by peers.
    """

    def __init__(self, logger: logging.Logger, clock: Callable[[], float] = monotonic) -> None:
        self._logger = logger
        self._clock = clock
        self._intervals: dict[Hashable, _Interval] = {}

    def log(
        self,
        level: int,
        cause: Hashable,
        subject: Hashable,
        template: str,
        *args: object,
        error: BaseException | None = None,
    ) -> None:
        """Log the line, or count it. The next line with the same cause reports the count."""
        if self.admits(cause, subject):
            self.write(level, cause, template, *args, error=error)

    def admits(self, cause: Hashable, subject: Hashable) -> bool:
        """Return True if the caller must `write` its line, and otherwise count it. This is half of `log`."""
        interval = self._intervals.get(cause)
        if interval is None:
            interval = self._intervals[cause] = _Interval()
        now = self._clock()
        if now >= interval.ends_at:
            interval.ends_at = now + INTERVAL_SECONDS
            interval.subjects.clear()
        if subject in interval.subjects or len(interval.subjects) >= MAX_LINES_PER_INTERVAL:
            interval.suppressed += 1
            return False
        interval.subjects.add(subject)
        return True

    def write(
        self, level: int, cause: Hashable, template: str, *args: object, error: BaseException | None = None
    ) -> None:
        interval = self._intervals[cause]
        if interval.suppressed:
            template += " (%d similar lines were suppressed)"
            args = (*args, interval.suppressed)
            interval.suppressed = 0
        self._logger.log(level, template, *args, exc_info=error)
