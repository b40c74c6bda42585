"""Phrases that the jobs, the doubts and the report share."""

from __future__ import annotations

from collections.abc import Callable

MISMATCH_ADVICE = (
    "The second figure is right, unless the meter was exchanged, was reset or rolled over,"
    " or its first or last reading is false."
)


def counted(value: int, noun: str, write: Callable[[int], str] = "{:,}".format, *, plural: str = "") -> str:
    """Return "1 message" or "1,234 messages"."""
    return f"{write(value)} {noun if value == 1 else plural or noun + 's'}"


def mismatch(increase: float, unexplained: float) -> str:
    return f"counted {_amount(increase)}, but the meter moved by {_amount(increase + unexplained)}"


def _amount(value: float) -> str:
    """Return a meter's consumption with all its whole digits: 35.8, 1,234,567."""
    return f"{value:,.0f}" if 1e4 <= abs(value) < 1e15 else f"{round(value, 6) or 0:,.5g}"
