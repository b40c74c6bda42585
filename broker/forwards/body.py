"""Build a webhook's JSON body from the `body` setting. Values are never read as placeholders or as JSON."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Mapping
from datetime import datetime
from functools import partial
from typing import Any

from broker.config.forward import Forward
from broker.config.urls import SECRET
from broker.errors import ConfigError, Reject
from broker.forwards.documents import format_document, without_failed_readings
from broker.forwards.sources import ATTRIBUTES, CONSTANT, KEY, Absent, Sources, Values, is_field
from broker.forwards.values import to_text
from broker.packet.message import Message
from broker.runtime.diagnostics import quote

BRACES = re.compile(r"(\{\{|\}\}|\{[^{}]+\}|[{}])")
FIELD = re.compile(r"\$($|[.\[])")  # "$5" is text
NAMES = (KEY, *ATTRIBUTES)

Builder = Callable[[Values], Any]


class Body:
    """The constructor raises ConfigError."""

    def __init__(self, forward: Forward, secret: str) -> None:
        self._levels = forward.topic.replace(":path}", "}").split("/")
        self._secret = secret
        self.sources = Sources(forward, needs_key=False)
        self._build = self._compile(forward.body)

    def encode(self, message: Message) -> bytes:
        """Raise Reject."""
        values = self.sources.read(message)
        assert values is not None  # the call would have been skipped
        try:
            return format_document(self._build(values)).encode()
        except (ValueError, RecursionError):
            raise Reject("the payload has a value that is not text, or is nested too deeply") from None

    def _compile(self, item: Any) -> Builder:
        if isinstance(item, Mapping):
            members = {key: self._compile(each) for key, each in item.items()}
            if any(BRACES.search(str(key)) for key in members):
                raise ConfigError("a placeholder in a key of `body` would not be filled")
            return lambda values: {key: build(values) for key, build in members.items()}
        if isinstance(item, list | tuple):
            builders = [self._compile(each) for each in item]
            return lambda values: [build(values) for build in builders]
        if isinstance(item, str):
            return self._compile_text(item)
        if item is None or isinstance(item, int) or (isinstance(item, float) and math.isfinite(item)):
            return lambda values: item
        raise ConfigError(f"JSON cannot hold the value {item} of `body`; put it in quotes")

    def _compile_text(self, text: str) -> Builder:
        if text in NAMES or FIELD.match(text) or (CONSTANT.fullmatch(text) and not BRACES.search(text)):
            return self._compile_source(text)
        parts = [self._compile_part(each) for each in BRACES.split(text)]
        return lambda values: "".join(to_text(build(values)) for build in parts)

    def _compile_part(self, part: str) -> Builder:
        if part in ("{", "}"):
            raise ConfigError(f"`body` has a single {quote(part)}; write it twice if it is text")
        text = {"{{": "{", "}}": "}", SECRET: self._secret}.get(part)
        if text is not None or not part.startswith("{"):
            return lambda values: text or part
        name = part[1:-1]
        is_level = part in self._levels or not (name in NAMES or is_field(name))
        return self._compile_source(part if is_level else name)

    def _compile_source(self, source: str) -> Builder:
        self.sources.add(source, "a source in `body`")
        return partial(_read, source)


def _read(source: str, values: Values) -> Any:
    value = values[source]
    if isinstance(value, bytes | datetime):
        return to_text(value)
    return None if value is Absent.FIELD else without_failed_readings(value)
