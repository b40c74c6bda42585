"""What a handler's worker tells the broker. A remote one repeats its SUBSCRIBE with this option."""

from __future__ import annotations

import json
import traceback
import zlib
from dataclasses import dataclass, field
from typing import Any

REPORT_OPTION = "handler"
RECALL = "recall"  # marks a delivery that asks the worker to reject a message which it holds
REJECT_UP_TO = "reject-up-to"  # makes a recall concern each message that fails again, up to this offset
REJECTED_BY_OPERATOR = "rejected by an operator"  # the error of a dead letter that has no other
CROWDING = "crowding"  # marks a delivery that leaves hardly any room for the messages of further lanes
WINDOW_PLACES = 10_000  # the messages of one handler that are in memory
LANE_PLACES = 64  # those of one lane, unless batches need more
HOLDUP_SECONDS = 5.0  # a message that is retried for this long is in the problem list
HANGING_SECONDS = 60.0  # so is a call that takes this long
MAX_TEXT_CHARACTERS = 500
MAX_REPORTED_QUEUES = 1000  # they must fit into one User Property


@dataclass(slots=True)
class HandlerCounts:
    """The work of one handler on this broker or node, since its start."""

    calls: int = 0
    failures: int = 0
    microseconds: int = 0
    dead_letters: int = 0


@dataclass
class WorkerReport:
    order: list[int] | None = None
    batch: int = 0
    drops_oldest: bool = False
    origin: str = ""  # the file of a function that was not given a name
    filters: list[str] = field(default_factory=list)  # of the program's handlers with this name
    keeps_expired: bool = False
    batch_wait_ms: int = 0  # how long the worker collects messages before a call
    takes_recalls: bool = False  # of messages that the queue has dropped
    takes_rejections: bool = False  # the recalls of an operator
    service: str = ""
    queues: list[int] = field(default_factory=list)  # the `queue_key` of each handler of a remote program
    running: list[int] = field(default_factory=list)  # the offsets to blame if the worker ends now
    problem: str = ""
    waiting_offset: int = 0  # of the message that the problem names
    searched_offset: int = 0  # of a message behind which the worker needs more, because all have failed
    # Since the previous report:
    calls: int = 0
    failures: int = 0
    microseconds: int = 0
    error: str = ""  # of the latest call that failed, or message that did not fit

    def encode(self) -> str:
        return json.dumps(vars(self), separators=(",", ":"))

    @classmethod
    def decode(cls, text: str) -> WorkerReport:
        """Ignore unknown fields. Raise ValueError."""
        try:
            given = json.loads(text)
            report = cls(**{name: given[name] for name in vars(cls()) if name in given})
            numbers: list[Any] = [report.batch, report.calls, report.failures, report.microseconds]
            numbers += [report.batch_wait_ms, report.waiting_offset, report.searched_offset]
            numbers = (
                numbers + report.running + report.queues + ([] if report.order is None else report.order)
            )
            texts = [report.origin, report.problem, report.error, report.service] + report.filters  # noqa: RUF005
        except (TypeError, RecursionError) as error:
            raise ValueError(error) from None
        if not all(type(each) is int and 0 <= each < 1 << 62 for each in numbers):
            raise ValueError("expected whole numbers")
        if not all(type(each) is str for each in texts) or len(report.order or ()) > MAX_TEXT_CHARACTERS:
            raise ValueError("expected text")
        report.origin = printable(report.origin)
        report.problem = printable(report.problem)
        report.error = printable(report.error)
        return report


def queue_key(log_name: str) -> int:
    return zlib.crc32(log_name.encode())


def describe_exception(error: BaseException) -> str:
    text = "".join(traceback.format_exception_only(error)).removeprefix("broker.errors.")
    return printable(" ".join(text.split()))


def printable(text: str) -> str:
    """Return a short line that is safe in a log and in a property."""
    return "".join(each if each.isprintable() else " " for each in text[:MAX_TEXT_CHARACTERS])
