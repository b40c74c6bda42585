"""Keep the queues of handlers short, and report those that nobody reads."""

from __future__ import annotations

import logging
from collections.abc import Coroutine, Iterator
from typing import Any

from broker.core.service import Problem
from broker.errors import StoreUnavailable
from broker.queues.handler_names import EMBEDDED, HANDLER_GROUP, handler_filter
from broker.queues.names import GROUP, QUEUE, dead_log_name
from broker.queues.storage import Log, Logs

logger = logging.getLogger("broker.queues")

CHECK_SECONDS = 5.0
STUCK_SECONDS = 60.0  # a queue with waiting messages and no progress for this long is reported
REMIND_SECONDS = 3600.0


class HandlerQueues:
    """Knows which handlers' queues exist, and which of them are fed."""

    def __init__(self, logs: Logs, is_cluster: bool) -> None:
        self._logs = logs
        self._is_cluster = is_cluster
        self._existing: dict[str, str] = {}  # the Topic Filters, by log name
        self._embedded: dict[str, str] = {}  # the same for the handlers of this program
        self._progress: dict[str, tuple[int, float]] = {}  # the count of settled messages, and since when
        self._problems: dict[str, str] = {}
        self._warned_at: dict[str, float] = {}
        self._due = 0.0

    def add_embedded(self, log_name: str) -> None:
        self._embedded[log_name] = handler_filter(log_name) or ""

    def log_changed(self, log_name: str) -> bool:
        """Note that a log was defined or deleted. Return True if it belongs to a handler."""
        topic_filter = handler_filter(log_name)
        if topic_filter is None:
            return False
        if log_name in self._logs:
            self._existing[log_name] = topic_filter
        else:
            for table in (self._existing, self._progress, self._problems, self._warned_at):
                table.pop(log_name, None)
        return True

    def rules(self) -> list[tuple[str, str]]:
        """Return the Topic Filter and the name of each queue that is fed."""
        shared = {name: each for name, each in self._existing.items() if not name.startswith(EMBEDDED)}
        return [(each, name.removeprefix(QUEUE)) for name, each in (shared | self._embedded).items()]

    def count_waiting(self, log_name: str) -> int:
        """Return the number of messages that the handler has not settled."""
        log = self._logs.get(log_name)
        if log is None:
            return 0
        cursor = self._logs.clients.get_cursor(GROUP + HANDLER_GROUP, log_name)
        if cursor is None or cursor.log is not log:
            return log.newest + 1 - log.oldest
        return cursor.count_unread(log.newest + 1)

    def problems(self) -> Iterator[Problem]:
        return (Problem(text, "queues") for text in self._problems.values())

    def sweep(self, now: float) -> Iterator[Coroutine[Any, Any, None]]:
        if now < self._due:
            return
        self._due = now + CHECK_SECONDS
        for log_name in tuple(self._existing):
            log = self._logs.get(log_name)
            if log is None:  # deleted since the previous step
                continue
            waiting = self.count_waiting(log_name)
            is_abandoned = log_name.startswith(EMBEDDED) and log_name not in self._embedded
            if is_abandoned and (dead := self._logs.get(dead_log_name(log_name.removeprefix(QUEUE)))):
                waiting += dead.newest + 1 - dead.oldest
            if is_abandoned and not waiting and not log.readers:
                yield self._remove(log_name)
                continue
            if not self._is_cluster:  # there, finished messages go when NATS needs the room
                self._trim(log)
            self._report(log_name, self._find_problem(log, waiting, is_abandoned, now), now)

    def _trim(self, log: Log) -> None:
        if (unread := self._logs.clients.first_unread(log)) is not None:
            log.trim_finished(unread.offset)

    async def _remove(self, log_name: str) -> None:
        try:
            if log_name in self._logs and log_name not in self._embedded:
                await self._logs.remove(log_name)
        except StoreUnavailable as error:
            logger.debug("cannot delete %s: %s", log_name, error)  # the store reports its own failure

    def _find_problem(self, log: Log, waiting: int, is_abandoned: bool, now: float) -> str:
        queue = log.name.removeprefix(QUEUE)
        if is_abandoned:
            return (
                f"{waiting} messages wait in the queue {queue} or among its dead letters, but this program "
                "no longer has that handler; register one with that name and topic, or delete the queue"
            )
        settled = log.newest - waiting
        known, since = self._progress.get(log.name, (-1, now))
        if settled != known or not waiting:
            self._progress[log.name] = (settled, now)
        elif now - since >= STUCK_SECONDS:
            return (
                f"{waiting} messages wait in the queue {queue}, and its handler has finished none for "
                f"{now - since:.0f} s; publishers are refused when it is full. Check its workers, or delete "
                "the queue if the handler was renamed or removed"
            )
        return ""

    def _report(self, log_name: str, text: str, now: float) -> None:
        if not text:
            self._problems.pop(log_name, None)
            self._warned_at.pop(log_name, None)
            return
        self._problems[log_name] = text
        if log_name not in self._warned_at or now - self._warned_at[log_name] >= REMIND_SECONDS:
            self._warned_at[log_name] = now
            logger.warning("%s", text)
