"""What all destinations share: their secret, and the options of their handler."""

from __future__ import annotations

import logging
import re
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any

from broker.app.application import Router
from broker.config.forward import HANDLER_PREFIX, Forward
from broker.core.forward_backlog import ForwardQueues
from broker.errors import ConfigError, Reject, TopicFilterInvalid
from broker.forwards.values import is_text, to_text
from broker.outgoing.secrets import hide
from broker.packet.message import Message
from broker.runtime.refusals import is_rejectable
from broker.runtime.timing import monotonic
from broker.topic.name import check_topic_filter

log = logging.getLogger("broker.forwards")

MAX_WARNINGS = 1000  # devices can choose the names of fields
UNFILLED = re.compile(r"\{(?!secret\})([^\W\d]\w*(:path)?|\$[^{}]*)\}")
MAX_ERROR_CHARACTERS = 1000
MAX_SAMPLE_CHARACTERS = 200


@dataclass(slots=True)
class Tally:
    saved: int  # the call's other messages count as skipped


class Destination(ABC):
    """One forward at work. The constructor opens no connection, and raises ConfigError or ValueError.

    No error or text of a destination contains a secret, or has a cause that could.

    Attributes:
        queues: Keeps its notes, once the forward runs.
        router: Has the forward's handler.
        saved: The messages that the destination has taken.
        skipped: The messages that had nothing to save.
        nulls: The values such as `nan` that have become NULL.
        latest_null: The reason for the latest of them.
        latest_row: The values of the latest row or point, by name.
        empty_columns: Those that are NULL in all rows that this object has saved, once there is a row.
        latest_error: The text of the latest failed call, and its time.
        failure: The same text, leaving out the messages that were rejected at once.
        is_refusal: True if the destination was reached in that failure, and refused a message.
        is_failing: True from such a failure until the next success.
        fault: What the latest inspection has found, unless a call has succeeded since.
        doubts: Why stored values may be wrong, by column.
        is_closed: Set by `close`. Until it is cleared, no connection outlasts its call.
    """

    LATE_REMEDY = "speed up the destination or its link, or forward less with `topic` or `exclude`"

    def __init__(self, forward: Forward, secret: str) -> None:
        self.forward = forward
        self.secret = secret
        self.queues: ForwardQueues | None = None
        self.router = Router()
        self.saved = 0
        self.skipped = 0
        self.nulls = 0
        self.latest_null = ""
        self.empty_columns: list[str] = []
        self.latest_error: tuple[str, float] | None = None
        self.failure = ""
        self.is_refusal = False
        self.is_failing = False
        self.fault = ""
        self.doubts: dict[str, str] = {}
        self.is_closed = False
        self.latest_row: dict[str, Any] | None = None
        self._described_row: dict[str, Any] | None = None
        self._description: dict[str, str | None] | None = None
        self._has_saved = False  # unlike `saved`, with the present settings
        self._warned: set[str] = set()
        for topic_filter in forward.exclude:
            try:
                check_topic_filter(topic_filter)
            except TopicFilterInvalid as error:
                raise ConfigError(f"invalid Topic Filter {topic_filter!r} in `exclude`: {error}") from None
            if found := UNFILLED.search(topic_filter):
                raise ConfigError(f"`exclude` takes Topic Filters, so write + or # instead of {found[0]}")

    @contextmanager
    def record_call(self, message_count: int) -> Iterator[Tally]:
        tally = Tally(saved=message_count)
        try:
            yield tally
        except Exception as error:
            text = shorten(str(error), MAX_ERROR_CHARACTERS)
            self.latest_error = (text, monotonic())
            if not isinstance(error, Reject):
                self.failure = text
                self.is_refusal = is_rejectable(error)
                self.is_failing = True
            raise
        self.saved += tally.saved
        self.skipped += message_count - tally.saved
        if tally.saved:
            self._has_saved = True
            self.is_failing = False
            self.fault = ""

    def skip_empty_calls(self, read: Callable[[Message], object | None]) -> None:
        """With `missing = "skip"`, leave out a call if *read* returns None for all its messages.

        The handler would take such a call for a success, and so for the end of an outage.
        """

        def skip(call: Any) -> Iterator[None]:
            with suppress(Reject):  # the call raises it again
                if all(read(message) is None for message in call.messages):
                    self.skipped += len(call.messages)
                    return
            yield

        if self.forward.missing == "skip":
            self.router.middleware(skip)

    def record_nulls(self, name: str, reason: str, count: int = 1) -> None:
        self.nulls += count
        self.latest_null = hide(reason, self.secret)
        self.warn_once(
            f"{self.latest_null}; such values are left out, and from now on only counted", key=name
        )

    def record_doubt(self, column: str, text: str) -> None:
        if column not in self.doubts:
            self.doubts[column] = text
            self.warn_once(text)

    def warn_once(self, text: str, key: str = "") -> None:
        key = key or text
        if key not in self._warned and len(self._warned) < MAX_WARNINGS:
            self._warned.add(key)
            log.warning("forward %s: %s", self.forward.name, text)

    def add_handler(self, function: Callable[..., object], **options: Any) -> None:
        forward = self.forward
        name = HANDLER_PREFIX + forward.name
        self.router.on(forward.topic, name=name, overflow=forward.overflow, **options)(function)

    def take_over(self, former: Destination) -> None:
        """Continue after a reload. *former* is this object if its settings are unchanged."""
        self.saved = former.saved
        self.skipped = former.skipped
        self.nulls = former.nulls
        self.latest_null = former.latest_null

    def compare_with(self, destinations: Iterable[Destination]) -> None:  # noqa: B027
        """Note the conflicts with other forwards, at each start and reload."""

    def list_empty_columns(self) -> list[str]:
        """If every message is skipped, as after a misspelt source, no field has had a value."""
        if self._has_saved or not self.skipped:
            return self.empty_columns
        sources = {**self.forward.columns, **self.forward.fields, **self.forward.body}
        return [name for name, source in sources.items() if "$" in str(source)]

    def describe_latest_row(self) -> dict[str, str | None] | None:
        row = self.latest_row
        if row is not None and row is not self._described_row:  # a large JSON value is slow to encode
            self._description = {shorten(name): self._describe_cell(value) for name, value in row.items()}
            self._described_row = row
        return self._description

    def _describe_cell(self, value: Any) -> str | None:
        if isinstance(value, bytes) and not is_text(value):
            return f"({len(value)} bytes)"
        try:
            return None if value is None else shorten(hide(to_text(value), self.secret))
        except RecursionError:
            return "(deeply nested JSON)"

    def describe_latest_answer(self) -> str | None:
        return None

    def prepare(self) -> list[str]:
        """Like `inspect`, but first make the changes that the settings call for."""
        return self.inspect()

    def inspect(self) -> list[str]:
        """Return what an operator should know. This blocks, changes nothing, and raises Unavailable."""
        return []

    @abstractmethod
    async def close(self) -> None:
        """Close the connections, each as soon as its running call has ended."""

    @abstractmethod
    def __str__(self) -> str:
        """Name the destination, without the parts of its URL that can hold a secret."""


def shorten(text: str, limit: int = MAX_SAMPLE_CHARACTERS) -> str:
    """Return the start of *text* as one printable line. Hide secrets first, because this could cut one."""
    start = "".join(each if each.isprintable() else " " for each in text[:limit])
    return f"{start}..." if len(text) > limit else start
