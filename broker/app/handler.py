"""A function that `@broker.on` has decorated: its topic pattern, and the source of each argument."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

from broker.app.conversion import InvalidValue, level_converter, payload_converter
from broker.app.functions import EMPTY, UserFunction
from broker.embedding.arguments import check_text
from broker.errors import TopicFilterInvalid
from broker.packet.message import Message
from broker.topic.name import check_topic_filter

PLACEHOLDER = re.compile(r"\{([^\W\d]\w*)(:path)?\}")
RESERVED_PREFIXES = ("$queue/", "$stream/", "$share/")


class TopicPattern:
    """A Topic Filter in which `{name}` stands for `+`, and `{name:path}` for `#`.

    The constructor raises TypeError or ValueError.
    """

    def __init__(self, text: str) -> None:
        if callable(text):
            raise TypeError('on needs a topic, as in @broker.on("sensors/{name}")')
        check_text("topic", text)
        self.placeholders: dict[str, slice] = {}  # the levels of each
        levels = text.split("/")
        for index, level in enumerate(levels):
            if found := PLACEHOLDER.fullmatch(level):
                name, is_path = found.groups()
                if name in self.placeholders:
                    raise ValueError(f"the topic {text!r} has {{{name}}} twice")
                self.placeholders[name] = slice(index, None if is_path else index + 1)
                levels[index] = "#" if is_path else "+"
            elif "{" in level or "}" in level:
                raise ValueError(f"in the topic {text!r}, a level must be all of {{name}} or {{name:path}}")
        self.topic_filter = "/".join(levels)
        try:
            check_topic_filter(self.topic_filter)
        except TopicFilterInvalid as error:
            raise ValueError(f"invalid topic {text!r}: {error}") from None
        if text.startswith(RESERVED_PREFIXES):
            raise ValueError(
                f"invalid topic {text!r}: a handler has a queue and shares its messages by itself"
            )


class Handler:
    """The constructor raises TypeError or ValueError for a function that could never be called."""

    def __init__(
        self,
        pattern: TopicPattern,
        function: Callable[..., Any],
        name: str | None,
        concurrency: int,
        attempts: int,
    ) -> None:
        for option, value in (("concurrency", concurrency), ("attempts", attempts)):
            if type(value) is not int or value < 1:
                raise ValueError(f"{option} must be a whole number of at least 1, got {value!r}")
        self.function = UserFunction(function)
        self.name = name or self.function.name
        check_text("name", self.name)
        self.topic_filter = pattern.topic_filter
        self.concurrency = concurrency
        self.attempts = attempts
        self._levels: list[tuple[str, slice, Callable[[str], Any]]] = []
        self._message_parameters: list[str] = []
        self._payload: tuple[str, Callable[[bytes], Any]] | None = None
        self._bind_parameters(pattern)

    def _bind_parameters(self, pattern: TopicPattern) -> None:
        function = self.function
        required = []
        optional = []
        for name, parameter in function.parameters.items():
            if name in pattern.placeholders:
                convert = level_converter(function.annotation(name, str))
                self._levels.append((name, pattern.placeholders[name], convert))
            elif parameter.default is not EMPTY:
                optional += [name] if parameter.annotation is not EMPTY else []
            elif function.annotation(name, Message if name == "message" else bytes) is Message:
                self._message_parameters.append(name)
            else:
                required.append(name)
        if len(required) > 1:
            levels = ", ".join(pattern.placeholders) or "none"
            raise TypeError(
                f"{function.name} can take the payload in only one parameter, but {' and '.join(required)} "
                f"are neither topic levels ({levels}) nor annotated as Message"
            )
        for name in (required or optional)[:1]:
            try:
                self._payload = (name, payload_converter(function.annotation(name, bytes)))
            except TypeError as error:
                raise TypeError(f"parameter {name} of {function.name}: {error}") from None

    def arguments(self, message: Message) -> dict[str, Any]:
        """Return the function's arguments. Raise InvalidValue."""
        arguments: dict[str, Any] = dict.fromkeys(self._message_parameters, message)
        levels = message.topic_name.split("/")
        name = ""
        try:
            for name, place, convert in self._levels:
                arguments[name] = convert("/".join(levels[place]))
            if self._payload is not None:
                name, convert_payload = self._payload
                arguments[name] = convert_payload(message.payload)
        except InvalidValue as error:
            raise error.within(name) from None
        return arguments
