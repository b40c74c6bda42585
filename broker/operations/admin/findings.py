"""The parts of an explanation."""

from __future__ import annotations

from typing import Literal, NamedTuple

# A "delay" keeps the next message waiting, and a "problem" keeps it from the client.
Level = Literal["ok", "warning", "delay", "problem"]


class Finding(NamedTuple):
    level: Level
    code: str
    text: str
    advice: str = ""
