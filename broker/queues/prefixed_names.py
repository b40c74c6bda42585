"""Warn about queue names that begin with `$queue/`.

Such a name is valid, and may have stored jobs. But `$queue/emails` and `emails` are two queues, so the
workers of one get none of the other's jobs.
"""

from __future__ import annotations

import logging

from broker.config.queues import Queues, parse_rule
from broker.queues.names import QUEUE

log = logging.getLogger("broker.queues")

MAX_REPORTED_NAMES = 100  # clients can choose the names


class PrefixedNames:
    """Logs one warning for each name."""

    def __init__(self) -> None:
        self._reported: set[str] = set()

    def check_settings(self, settings: Queues) -> None:
        for rule in settings.rules:
            self._check(parse_rule(rule)[1], " in queues.rules")

    def check_log(self, log_name: str) -> None:
        self._check(log_name.removeprefix(QUEUE), "")

    def _check(self, name: str, place: str) -> None:
        if not name.startswith(QUEUE) or name in self._reported or len(self._reported) >= MAX_REPORTED_NAMES:
            return
        self._reported.add(name)
        log.warning(
            "the queue name %r%s means a separate queue, with the topic %r; "
            "for the queue with the topic %r, write %r, without $queue/",
            name,
            place,
            QUEUE + name,
            name,
            name.removeprefix(QUEUE),
        )
