"""Recognize the queues of handlers that a remote program has renamed or removed.

Each worker reports all handlers of its program. A queue of that program is *former* if it has no worker, and
is missing from such a report. It stays so, also through a restart, until it has a worker again. It is still
fed, because the older version may come back, but it never refuses a publisher.

A program is known by its `service`. Without one, it has no former queues: a program that has removed a
handler looks like a second program with a handler in common, while the first is merely down.
"""

from __future__ import annotations

from collections.abc import Collection

from broker.errors import QuotaExceeded
from broker.queues.handlers.names import HANDLER_GROUP, SHARED, handler_name
from broker.queues.handlers.reports import WorkerReport, queue_key
from broker.queues.membership import Membership
from broker.queues.names import GROUP
from broker.queues.storage import Logs

WORKERS = GROUP + HANDLER_GROUP
PROGRAM_NOTE = "program"
FORMER_NOTE = "former"
SPARE_SHARE = 0.05  # of its limits, for the messages that other nodes are appending
TOTAL_SHARE = 0.25  # of `queues.maximum_total_bytes`, for the backlogs of all former queues


class FormerQueues:
    """The methods take the names of logs. *existing* has those of all handlers."""

    def __init__(self, logs: Logs, membership: Membership, existing: Collection[str]) -> None:
        self._logs = logs
        self._membership = membership
        self._existing = existing
        self.names: dict[str, int] = {}  # with the number of messages that each has settled

    def refresh(self) -> None:
        """Read what this broker has stored earlier, or what another node has."""
        read_note = self._logs.clients.read_note
        former = [name for name in self._list_idle() if read_note(WORKERS, name, FORMER_NOTE)]
        self.names = {name: self._count_settled(name) for name in former}

    def _count_settled(self, log_name: str) -> int:
        cursor = self._logs.clients.get_cursor(WORKERS, log_name)
        return 0 if cursor is None else cursor.log.newest - cursor.count_unread(cursor.log.newest + 1)

    def is_full(self, log_name: str, size: int) -> bool:
        """Return True if a former queue must go without a message, to leave the others their room."""
        log = self._logs.get(log_name) if log_name in self.names else None
        if log is None:
            return False
        if 0 < TOTAL_SHARE * log.policy.maximum_total_bytes <= sum(map(self._measure_backlog, self.names)):
            return True
        count, waiting_size = self._logs.measure_waiting(log_name)
        count += 1 + int(SPARE_SHARE * log.retention.maximum_messages)
        size += waiting_size + int(SPARE_SHARE * log.retention.maximum_bytes)
        try:
            log.check_room(count, size)
        except QuotaExceeded:
            return True
        return False

    def _measure_backlog(self, log_name: str) -> int:
        if (log := self._logs.get(log_name)) is None:
            return 0
        return log.size * min(log.count, log.newest - self.names[log_name]) // max(1, log.count)

    async def review(self, log_name: str, report: WorkerReport) -> None:
        """Note what a worker of this queue says about its program. Raise MqttError."""
        if not log_name.startswith(SHARED):
            return
        self.names.pop(log_name, None)
        await self._write(log_name, FORMER_NOTE, "")
        if not report.queues:
            return
        keys = set(report.queues)
        has_service = report.service and handler_name(log_name).startswith(f"{report.service}.")
        program = report.service if has_service else log_name
        if program != self._find_program(log_name):
            await self._write(log_name, PROGRAM_NOTE, program)
        for name in self._list_idle():
            is_missing = name != log_name and name not in self.names and queue_key(name) not in keys
            if is_missing and self._find_program(name) == program:
                self.names[name] = self._count_settled(name)
                await self._write(name, FORMER_NOTE, "true")

    def _find_program(self, log_name: str) -> str:
        """Workers of version 0.16.0 report no program, but their service begins the handler's name."""
        stored = self._logs.clients.read_note(WORKERS, log_name, PROGRAM_NOTE)
        return stored or handler_name(log_name).rpartition(".")[0]

    def _list_idle(self) -> list[str]:
        shared = (name for name in self._existing if name.startswith(SHARED))
        return [name for name in shared if not self._membership.has_workers(name)]

    async def _write(self, log_name: str, key: str, value: str) -> None:
        if self._logs.clients.read_note(WORKERS, log_name, key) != value:
            await self._logs.clients.write_note(WORKERS, log_name, key, value)
