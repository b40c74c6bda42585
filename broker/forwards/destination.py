"""What all destinations share: their secret, and the options of their handler."""

from __future__ import annotations

import os
import re
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any
from urllib.parse import SplitResult, quote, urlsplit

from broker.app.application import Router
from broker.config.file import read_text
from broker.config.forward import HANDLER_PREFIX, SECRET, Forward, resolve_destination
from broker.config.schema import HIDDEN
from broker.errors import ConfigError, Reject, TopicFilterInvalid
from broker.runtime.timing import monotonic
from broker.topic.name import check_topic_filter

UNFILLED = re.compile(r"\{(?!secret\})([^\W\d]\w*(:path)?|\$[^{}]*)\}")
MAX_ERROR_CHARACTERS = 1000
MAX_SAMPLE_CHARACTERS = 200


class Destination(ABC):
    """One forward at work. The constructor opens no connection, and raises ConfigError or ValueError.

    No error or text of a destination contains a secret, or has a cause that could.

    Attributes:
        router: Has the forward's handler.
        saved: The messages that the destination has taken.
        nulls: The values such as `nan` that have become NULL.
        latest_null: The reason for the latest of them.
        empty_columns: Those that are NULL in all rows that this object has saved, once there is a row.
        latest_error: The text of the latest failed call, and its time.
        failure: The same text, leaving out the messages that were rejected at once.
        is_failing: True from such a failure until the next success.
        fault: What the latest inspection has found, unless a call has succeeded since.
        doubts: Why stored values may be wrong, by column.
        is_closed: Set by `close`. Until it is cleared, no connection outlasts its call.
    """

    def __init__(self, forward: Forward, secret: str) -> None:
        self.forward = forward
        self.secret = secret
        self.router = Router()
        self.saved = 0
        self.nulls = 0
        self.latest_null = ""
        self.empty_columns: list[str] = []
        self.latest_error: tuple[str, float] | None = None
        self.failure = ""
        self.is_failing = False
        self.fault = ""
        self.doubts: dict[str, str] = {}
        self.is_closed = False
        for topic_filter in forward.exclude:
            try:
                check_topic_filter(topic_filter)
            except TopicFilterInvalid as error:
                raise ConfigError(f"invalid Topic Filter {topic_filter!r} in `exclude`: {error}") from None
            if found := UNFILLED.search(topic_filter):
                raise ConfigError(f"`exclude` takes Topic Filters, so write + or # instead of {found[0]}")

    @contextmanager
    def record_call(self, message_count: int) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            text = shorten(str(error), MAX_ERROR_CHARACTERS)
            self.latest_error = (text, monotonic())
            if not isinstance(error, Reject):
                self.failure = text
                self.is_failing = True
            raise
        self.saved += message_count
        self.is_failing = False
        self.fault = ""

    def add_handler(self, function: Callable[..., object], **options: Any) -> None:
        forward = self.forward
        name = HANDLER_PREFIX + forward.name
        self.router.on(forward.topic, name=name, overflow=forward.overflow, **options)(function)

    def take_over(self, former: Destination) -> None:
        """Continue after a reload. *former* is this object if its settings are unchanged."""
        self.saved = former.saved
        self.nulls = former.nulls
        self.latest_null = former.latest_null

    def describe_latest_row(self) -> dict[str, str | None] | None:
        return None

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


def read_secret(forward: Forward) -> str:
    """Return the text that replaces `{secret}`, or "" if the forward has none. Raise ConfigError."""
    if forward.secret_file:
        source = forward.secret_file
        secret = read_text(source).strip()
    elif forward.secret_variable:
        source = "the variable that secret_variable names"  # a mistaken setting may be the secret itself
        if re.fullmatch(r"[A-Z][A-Z0-9]*(_[A-Z0-9]+)+|[A-Z]+", forward.secret_variable):
            source = f"the variable {forward.secret_variable}"
        secret = os.environ.get(forward.secret_variable, "").strip()
    else:
        return ""
    if not secret:
        raise ConfigError(f"{source} is empty or missing")
    if not secret.isprintable():
        raise ConfigError(f"{source} must hold one line of text")
    return secret


def complete_url(forward: Forward, secret: str) -> str:
    """Return `to` with the secret in it. Raise ConfigError."""
    if forward.to != SECRET:
        login, rest = re.split(r"(?<![:/])(?=[/?]|\Z)", forward.to, maxsplit=1)
        return login.replace(SECRET, quote(secret, safe="")) + rest.replace(SECRET, quote(secret, safe="/:"))
    try:
        return resolve_destination(secret, "")
    except ValueError as error:
        raise ConfigError(f"the secret must be {error}") from None


def hide(text: str, *secrets: str) -> str:
    """Return *text* without the secrets, also where a URL has escaped them."""
    forms = {form for each in secrets if each for form in (each, quote(each, ""), quote(each, "/:"))}
    for form in sorted(forms, key=len, reverse=True):
        text = text.replace(form, HIDDEN)
    return text


def shorten(text: str, limit: int = MAX_SAMPLE_CHARACTERS) -> str:
    """Return the start of *text* as one printable line. Hide secrets first, because this could cut one."""
    start = "".join(each if each.isprintable() else " " for each in text[:limit])
    return f"{start}..." if len(text) > limit else start


def split_url(url: str) -> SplitResult:
    """Raise ConfigError if the URL is invalid, or if its password could be mistaken for its host."""
    try:
        parts = urlsplit(url)
        _ = parts.port
        if "@" not in url or "@" in parts.netloc or url.lower().startswith("http"):
            return parts
    except ValueError:
        pass
    raise ConfigError(f"`to` is not a valid URL; check its port, and write a password as {SECRET}")
