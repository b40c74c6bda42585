"""Typed access to a group of directives, which keeps track of those that have been translated."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from typing import Any, NamedTuple, TypeVar

from broker.operations.mosquitto.directives import EQUIVALENT, explain

T = TypeVar("T")
Table = dict[str, Any]  # a TOML table; values of None are left out


class Directive(NamedTuple):
    file: str
    line: int
    name: str
    value: str

    @property
    def words(self) -> list[str]:
        """The words before any comment. Paths and passwords have no comments: use `value` for them."""
        return re.split(r"\s#", f" {self.value}", maxsplit=1)[0].split()

    @property
    def word(self) -> str:
        return " ".join(self.words)

    @property
    def first_word(self) -> str:
        return self.word.partition(" ")[0]


class Report:
    """Notes, warnings and errors about directives, and the `$` topics that they mention."""

    def __init__(self) -> None:
        self._findings: set[tuple[Directive, str, str]] = set()
        self.has_errors = False
        self.dollar_prefixes: set[str] = set()

    def add(self, level: str, directive: Directive, text: str) -> None:
        self._findings.add((directive, level, text))
        self.has_errors |= level == "error"

    def use_topic(self, directive: Directive, topic_filter: str) -> None:
        """Let clients publish to a filter's topics. Unlike mosquitto, pybroker reserves those with a `$`."""
        first_level, slash, _ = topic_filter.partition("/")
        if not first_level.startswith("$") or first_level in ("$SYS", "$share"):
            return
        if not slash:
            self.add(
                "warning", directive, f"clients cannot publish to {first_level}, a `$` topic of one level"
            )
            return
        self.dollar_prefixes.add(f"{first_level}/")
        if first_level in ("$queue", "$stream", "$reply"):
            self.add("note", directive, f"{first_level}/ stays an ordinary topic (protocol.dollar_topics)")

    def read_words(self, directive: Directive, count: int = 1) -> str:
        """Return the words that mosquitto reads, and warn about any others."""
        text = " ".join(directive.words[:count])
        if text != directive.word:
            self.add("warning", directive, f"only {text!r} is read, as in mosquitto")
        return text

    def lines(self, *levels: str) -> list[str]:
        """Return the findings of these levels, or else all."""
        lines = (
            f"{directive.file}:{directive.line}: {level}: {directive.name:.60}: {text:.500}"
            for directive, level, text in sorted(self._findings)
            if level in levels or not levels
        )
        return [line if line.isprintable() else ascii(line)[1:-1] for line in lines]


class Scope:
    """The directives of the broker, a listener or a bridge.

    The getters return None if the directive is absent. They report an invalid value and return None too.
    """

    def __init__(self, heading: Directive, report: Report, folder: str) -> None:
        self.heading = heading
        self.folder = folder
        self.report = report
        self.directives: dict[str, list[Directive]] = {}
        self._taken: set[str] = set()

    def add(self, directive: Directive) -> None:
        self.directives.setdefault(directive.name, []).append(directive)

    def say(self, level: str, name: str, text: str) -> None:
        """Report on the directive *name*, or on the heading if it is absent."""
        self._taken.add(name)
        self.report.add(level, self.directives.get(name, [self.heading])[-1], text)

    def all(self, name: str) -> list[Directive]:
        self._taken.add(name)
        return self.directives.get(name, [])

    def last(self, name: str) -> Directive | None:
        is_first_use = name not in self._taken
        found = self.all(name)
        if is_first_use:
            for earlier in found[:-1]:
                self.report.add("note", earlier, f"replaced by {found[-1].file}:{found[-1].line}")
        return found[-1] if found else None

    def text(self, name: str) -> str | None:
        directive = self.last(name)
        return directive.value if directive else None

    def resolve(self, path: str) -> str:
        return path if re.match(r"[A-Za-z]:[\\/]", path) else os.path.join(self.folder, path)

    def path(self, name: str) -> str | None:
        text = self.text(name)
        if text is None:
            return None
        path = self.resolve(text)
        if not os.access(path, os.R_OK):
            self.say("warning", name, f"{path} is missing or unreadable")
        return path

    def choice(self, name: str, choices: Mapping[str, T]) -> T | None:
        directive = self.last(name)
        if directive is None:
            return None
        if directive.first_word not in choices:
            self.say("error", name, f"expected one of {', '.join(choices)}, got {directive.value!r}")
            return None
        return choices[self.report.read_words(directive)]

    def flag(self, name: str) -> bool | None:
        return self.choice(name, {"true": True, "false": False, "1": True, "0": False})

    def number(self, name: str) -> int | None:
        """Return the leading digits, as mosquitto 2.0 does. A negative number is 0: both mean no limit."""
        directive = self.last(name)
        if directive is None:
            return None
        found = re.match(r"[+-]?[0-9]{1,18}", directive.word)
        number = int(found[0]) if found else 0
        if not found or found[0] != directive.word:
            self.say("warning", name, f"{directive.value!r} is read as {number}, as in mosquitto 2.0")
        return max(0, number)

    def untranslated(self) -> set[str]:
        return self.directives.keys() - self._taken

    def report_untranslated(self) -> None:
        for name in self.untranslated():
            level, text = explain(name)
            for directive in self.directives[name]:
                word = directive.first_word
                if EQUIVALENT.get(name) != {"0": "false", "1": "true"}.get(word, word):
                    self.report.add(level, directive, text)


def without_empty(table: Table) -> Table:
    """Return the table without absent values and empty sections."""
    values = {key: without_empty(value) if isinstance(value, dict) else value for key, value in table.items()}
    return {key: value for key, value in values.items() if value not in (None, {}, [])}
