"""Report the dead letters of handlers for as long as they wait."""

from __future__ import annotations

import logging
import shlex
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import NamedTuple

from broker.core.forward_backlog import describe_duration
from broker.errors import MqttError
from broker.queues.handlers.names import handler_name
from broker.queues.handlers.reports import printable
from broker.queues.messages import DEAD_ERROR, read_dead_letter
from broker.queues.names import QUEUE, dead_log_name
from broker.queues.storage import Log, Logs

logger = logging.getLogger("broker.queues")


class Ends(NamedTuple):
    """What the first and the last record of a dead-letter queue say."""

    position: tuple[str, int, int]  # the epoch, and the offsets of both
    oldest_at: float  # in store time
    latest_error: str


class WaitingDeadLetters:
    """Counts are always current. The error and the deadline are those of the latest `refresh`.

    The methods take the names of the handlers' own logs.
    """

    def __init__(self, logs: Logs) -> None:
        self._logs = logs
        self._ends: dict[str, Ends] = {}

    def _find(self, log_name: str) -> Log | None:
        dead = self._logs.get(dead_log_name(log_name.removeprefix(QUEUE)))
        return dead if dead is not None and dead.count else None

    def is_outdated(self, log_name: str) -> bool:
        dead = self._find(log_name)
        known = self._ends.get(log_name)
        return (None if dead is None else _position(dead)) != (None if known is None else known.position)

    def forget(self, log_name: str) -> None:
        self._ends.pop(log_name, None)

    async def refresh(self, log_names: Iterable[str]) -> None:
        """Read what has changed, and log the dead letters of a handler that was not known to have any."""
        for log_name in log_names:
            if (dead := self._find(log_name)) is None:
                self.forget(log_name)
                continue
            with suppress(MqttError):  # the store reports its own failure
                position = _position(dead)
                _, first_offset, last_offset = position
                first = await dead.read(first_offset, 1)
                last = await dead.read(last_offset, 1)
                if first and last:
                    is_new = log_name not in self._ends
                    _, fields = read_dead_letter(last[-1].message)
                    error = printable(fields.get(DEAD_ERROR) or fields.get("dead-reason", "unknown"))
                    self._ends[log_name] = Ends(position, first[0].timestamp_ms / 1000, error)
                    if is_new and (text := self.describe(log_name)):
                        logger.warning("%s", text)

    def count(self, log_name: str) -> int:
        dead = self._find(log_name)
        return 0 if dead is None else dead.count

    def details(self, log_name: str) -> Iterator[str]:
        if (dead := self._find(log_name)) is not None and (ends := self._ends.get(log_name)):
            yield f"the latest error is {ends.latest_error}"
            if age := dead.retention.maximum_age:
                left = ends.oldest_at + age - self._logs.time.now()
                yield f"the oldest is deleted in {describe_duration(left)}"

    def describe(self, log_name: str) -> str:
        """Return the problem, or "" if the handler has no dead letters."""
        if self._find(log_name) is None:
            return ""
        name = printable(handler_name(log_name))
        count = self.count(log_name)
        letters = "1 dead letter" if count == 1 else f"{count} dead letters"
        parts = [f"handler {name} has {letters} from the queue {log_name.removeprefix(QUEUE)}"]
        parts += self.details(log_name)
        parts.append(
            f"use `pybroker ctl dead {shlex.quote(name)}` with `--retry all` or `--delete`, "
            f"or broker.queues.retry_dead_letters(handler={name!r})"
        )
        return "; ".join(parts)


def _position(log: Log) -> tuple[str, int, int]:
    removed = log.removed.offsets
    return log.epoch, removed.advance(log.oldest), removed.last_before(log.newest + 1)
