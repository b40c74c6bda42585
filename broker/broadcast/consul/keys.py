"""The queue's key names. Messages, marks and the counter follow Hare's RFC 15/BQ."""

from __future__ import annotations

import re
from collections.abc import Iterable

from broker.errors import ConfigError
from broker.runtime.diagnostics import quote

MAX_NAME_CHARACTERS = 255
NUMBER = re.compile(r"[1-9][0-9]{0,19}")


class Keys:
    def __init__(self, prefix: str, counter_key: str) -> None:
        prefix = _validate("prefix", prefix.strip("/"))
        self.counter = _validate("counter key", counter_key.lstrip("/"))
        self.messages = f"{prefix}/"
        self.marks = f"{prefix}-delivered/"
        self.locks = f"{prefix}-receiver/"
        if self.counter.startswith((self.marks, self.locks)) or self.numbers([self.counter]):
            raise ConfigError(f"the counter key {self.counter!r} is the key of a message, mark or lock")

    def message(self, number: int) -> str:
        return f"{self.messages}{number}"

    def mark(self, node: str) -> str:
        return self.marks + _validate("node name", node)

    def lock(self, node: str) -> str:
        return self.locks + _validate("node name", node)

    def numbers(self, keys: Iterable[str]) -> list[int]:
        """Return the numbers of the message keys in numeric order. Consul lists 10 before 9."""
        names = (key.removeprefix(self.messages) for key in keys if key.startswith(self.messages))
        return sorted(int(name) for name in names if NUMBER.fullmatch(name))


def _validate(kind: str, name: str) -> str:
    # Keys are sent as URL paths, where empty and dot segments would resolve to another key.
    if len(name) > MAX_NAME_CHARACTERS or not name.isprintable() or {"", ".", ".."} & set(name.split("/")):
        raise ConfigError(
            f"invalid {kind} {quote(name)}: use 1 to {MAX_NAME_CHARACTERS} printable characters, "
            "with no empty, '.' or '..' part between slashes"
        )
    return name
