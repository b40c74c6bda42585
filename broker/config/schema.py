"""The types and rules that settings are declared with."""

from __future__ import annotations

import json
import re
from dataclasses import fields
from functools import cache
from math import inf
from typing import Annotated, Any, Literal, NamedTuple, get_args, get_origin, get_type_hints

from broker.errors import ConfigError

MIB = 1 << 20
DAY = 24 * 3600
BYTES = "bytes"
SECONDS = "seconds"


class Between(NamedTuple):
    """A number that is *low*, *high* or in between."""

    low: float
    high: float = inf

    def allows(self, value: Any) -> bool:
        return bool(self.low <= value <= self.high)

    def __str__(self) -> str:
        return f"of {self.low} or more" if self.high == inf else f"from {self.low} to {self.high}"


class Like(NamedTuple):
    """A text, or each of several, that matches *pattern*; *words* says the same to a person."""

    pattern: str
    words: str

    def allows(self, value: Any) -> bool:
        texts = (value,) if isinstance(value, str) else value
        return all(isinstance(text, str) and re.fullmatch(self.pattern, text) for text in texts)

    def __str__(self) -> str:
        return self.words


UInt16 = Annotated[int, Between(0, 65535)]
UInt32 = Annotated[int, Between(0, 4294967295)]
PositiveUInt16 = Annotated[int, Between(1, 65535)]
Count = Annotated[int, Between(0)]
Positive = Annotated[int, Between(1)]
Size = Annotated[int, Between(1), BYTES]
Timeout = Annotated[float, Between(0.001, DAY)]
Interval = Annotated[float, Between(0, DAY)]


class Section:
    """The manners of every section: each value is checked once, at construction.

    Raises ConfigError. A list is taken for a tuple.
    """

    __slots__ = ()

    def __post_init__(self) -> None:
        section: Any = type(self)
        for name, setting in settings_of(section).items():
            value = getattr(self, name)
            held = setting.accept(value)
            if held is not value:
                object.__setattr__(self, name, held)


class BadSetting(ConfigError):
    """A value that is not allowed, before its source is known and after."""

    def __init__(self, key: str, value: Any, allowed: str, source: str = "argument") -> None:
        super().__init__(f"{source}: {key} = {shown(value)}: must be {allowed}")
        self.key, self.value, self.allowed = key, value, allowed


NOUNS = {bool: "true or false", int: "a whole number", float: "a number", str: "a text", tuple: "a list of"}
SWITCH = dict.fromkeys(("true", "yes", "on", "1"), True) | dict.fromkeys(("false", "no", "off", "0"), False)


class Setting(NamedTuple):
    """What one key may hold, read from the annotation of its field."""

    key: str
    type: type
    rule: Between | Like | None

    def accept(self, value: Any) -> Any:
        """*value* as it is held; raises BadSetting. A bool is no number and a number no bool."""
        if type(value) is list and self.type is tuple:
            value = tuple(value)
        wanted = (int, float) if self.type is float else self.type
        if not isinstance(value, wanted) or (isinstance(value, bool) and self.type is not bool):
            raise BadSetting(self.key, value, self.allowed())
        if self.rule is not None and not self.rule.allows(value):
            raise BadSetting(self.key, value, self.allowed())
        return value

    def parse(self, text: str) -> Any:
        """*text* of a flag or variable as a value; a text that is none is left for `accept`."""
        if self.type is tuple:
            return tuple(filter(None, map(str.strip, text.split(","))))
        if self.type is bool:
            return SWITCH.get(text.lower(), text)
        try:
            return self.type(text)
        except ValueError:
            return text

    def allowed(self) -> str:
        noun = NOUNS.get(self.type, f"a {self.type.__name__}")
        if self.type in (int, float, tuple) and self.rule is not None:
            return f"{noun} {self.rule}"
        return noun if self.rule is None else str(self.rule)


@cache
def settings_of(section: Any) -> dict[str, Setting]:
    """The settings of one dataclass by field name."""
    prefix = "" if section.__name__ == "Config" else getattr(section, "NAME", section.__name__.lower()) + "."
    hints = get_type_hints(section, include_extras=True)
    return {item.name: _setting(prefix + item.name, hints[item.name]) for item in fields(section)}


def _setting(key: str, hint: Any) -> Setting:
    rule: Between | Like | None = None
    if get_origin(hint) is Annotated:
        hint, rule, *_ = get_args(hint)
    if get_origin(hint) is Literal:
        words = get_args(hint)
        hint, rule = str, Like("|".join(map(re.escape, words)), "one of " + ", ".join(map(shown, words)))
    if hint == tuple[str, ...] and rule is None:
        rule = Like("(?s:.*)", "texts")
    return Setting(key, get_origin(hint) or hint, rule)


def shown(value: Any) -> str:
    """*value* as a TOML file would write it, cut when it is long."""
    text = json.dumps(value, ensure_ascii=False, default=str, skipkeys=True)
    return text if len(text) <= 200 else text[:200] + "..."
