"""Describe and log the failures of a handler."""

from __future__ import annotations

import logging
from collections.abc import Callable

from broker.app.conversion import InvalidValue
from broker.app.turns import Lane
from broker.errors import DestinationRefused, DestinationSuspected, Reject, Unavailable
from broker.queues.handlers.reports import describe_exception, printable
from broker.runtime.diagnostics import LogLimiter, quote

log = logging.getLogger("broker.handlers")


class RejectedByOperator(Reject):
    """Its text describes the error of the message's last call."""


def describe_error(error: BaseException) -> str:
    if isinstance(error, RejectedByOperator | DestinationSuspected):
        return printable(" ".join(str(error).split()))
    if isinstance(error, InvalidValue):
        return printable(f"invalid message: {error}")
    return describe_exception(error)


def quote_topic(lane: Lane) -> str:
    return quote(lane.deliveries[0].message.topic_name)


def _has_cause(error: BaseException) -> bool:
    return error.__cause__ is not None or not (error.__context__ is None or error.__suppress_context__)


def _as_suffix(error: BaseException) -> str:
    text = printable(str(error)).strip()
    return f": {text}" if text else ""


class FailureLog:
    """The methods that take a lane report its first message. *observer* is told of unintended errors."""

    def __init__(self, name: str, observer: Callable[[str, BaseException], None]) -> None:
        self._name = name
        self._observer = observer
        self._warnings = LogLimiter(log)

    def notify(self, lane: Lane, error: BaseException) -> None:
        if isinstance(error, InvalidValue):
            self._observer(f"handler {self._name} for {quote_topic(lane)}", error)
        elif not isinstance(error, Reject | Unavailable | DestinationRefused):
            self._observer(f"handler {self._name}", error)

    def report_batch(self, count: int, error: BaseException) -> None:
        """Both halves may succeed, and nothing else would then show the error."""
        if not isinstance(error, Reject | DestinationRefused):
            text = "handler %s failed on a batch of %d messages, which is tried in halves"
            self._warnings.log(logging.WARNING, "batch", "", text, self._name, count, error=error)
            self._observer(f"handler {self._name}", error)

    def report_smaller_batches(self, count: int) -> None:
        text = "handler %s could not finish a batch of %d messages, and continues with smaller ones"
        self._warnings.log(logging.WARNING, "size", "", text, self._name, count)

    def report_dead_letter(self, lane: Lane, error: BaseException, attempts: int) -> None:
        topic = quote_topic(lane)
        if isinstance(error, DestinationRefused):
            self._report_refusal(lane, error, "%s has a dead letter on %s%s")
        elif isinstance(error, RejectedByOperator):
            self._report_refusal(lane, error, "an operator has made %s give up the message on %s%s")
        elif isinstance(error, InvalidValue):
            self.notify(lane, error)
            text = "the message on %s does not fit handler %s, and is a dead letter: %s"
            self._warnings.log(logging.WARNING, text, (topic, error.path), text, topic, self._name, error)
        elif isinstance(error, Reject):
            text = "handler %s rejected the message on %s, which is a dead letter%s"
            self._warnings.log(logging.WARNING, "rejected", topic, text, self._name, topic, _as_suffix(error))
        else:
            self._report_attempt(lane, error, attempts, "it is a dead letter")

    def report_retry(self, lane: Lane, error: BaseException, attempts: int) -> None:
        if isinstance(error, DestinationRefused):
            self._report_refusal(lane, error)
        else:
            self._report_attempt(lane, error, attempts, "it is tried again")

    def report_outage(self, lane: Lane, error: BaseException) -> None:
        topic = quote_topic(lane)
        self.notify(lane, error)
        if isinstance(error, DestinationRefused):
            self._report_refusal(lane, error)
        elif isinstance(error, Unavailable) and not _has_cause(error):
            text = "handler %s keeps the message on %s until the end of the outage%s"
            self._warnings.log(logging.ERROR, "outage", "", text, self._name, topic, _as_suffix(error))
        else:
            text = "handler %s failed on the message on %s, which waits for the end of the outage"
            self._warnings.log(logging.ERROR, "outage", "", text, self._name, topic, error=error)

    def report_problem(self, lane: Lane, error: BaseException, problem: str) -> None:
        """Log a problem that many lanes may share."""
        self.notify(lane, error)
        if isinstance(error, DestinationRefused):
            self._report_refusal(lane, error)
        else:
            cause = None if isinstance(error, InvalidValue) else error
            self._warnings.log(logging.ERROR, "failing", type(error).__name__, "%s", problem, error=cause)

    def _report_refusal(
        self, lane: Lane, error: BaseException, text: str = "%s keeps the message on %s%s"
    ) -> None:
        self._warnings.log(logging.WARNING, text, "", text, self._name, quote_topic(lane), _as_suffix(error))

    def _report_attempt(self, lane: Lane, error: BaseException, attempts: int, result: str) -> None:
        topic = quote_topic(lane)
        self.notify(lane, error)
        text = "handler %s failed on the message on %s (attempt %d of %d); %s"
        values = (self._name, topic, max(1, lane.attempts), attempts, result)
        self._warnings.log(logging.ERROR, result, topic, text, *values, error=error)
