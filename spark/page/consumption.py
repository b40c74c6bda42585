"""The part of the page with each meter's consumption by month and day."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import date
from html import escape
from typing import Any

from spark.page import numbers as n
from spark.page import plots
from spark.wording import amount

OPEN_METERS = 6
OPEN_MONTHS = 2
OPEN_DAYS = 7
UNKNOWN = "unknown"
UNKNOWN_REASON = (
    "Unknown: the meter made a step that may be no consumption, as when it is exchanged."
    " The column doubtful_step of gold/intervals has it."
)


def meter_grid(meters: Sequence[Mapping[str, Any]]) -> str:
    first, others = (
        f'<div class="meters">{"".join(map(_meter, some))}</div>'
        for some in (meters[:OPEN_METERS], meters[OPEN_METERS:])
    )
    if len(meters) <= OPEN_METERS:
        return first
    return f"{first}<details><summary>Other meters ({len(meters) - OPEN_METERS})</summary>{others}</details>"


def figure(value: float | None) -> str:
    return UNKNOWN if value is None else amount(value)


def _meter(meter: Mapping[str, Any]) -> str:
    months = list(meter["months"].items())[::-1]
    days = list(meter["days"].items())[::-1]
    body = _months(months[:OPEN_MONTHS]) + _days(days[:OPEN_DAYS], days)
    if earlier := _days(days[OPEN_DAYS:], days) + _months(months[OPEN_MONTHS:]):
        body += f"<details><summary>Earlier</summary>{earlier}</details>"
    for note in (None in meter["months"].values() and UNKNOWN_REASON, meter["mismatch"]):
        body += f'<p class="note mismatch">{escape(note)}</p>' if note else ""
    series, field = (plots.breakable(n.name(meter[name], 200)) for name in ("series", "field"))
    return f'<div class="meter series"><h3>{series}</h3><p class="note">{field}</p>{body}</div>'


def _months(months: Sequence[tuple[str, float | None]]) -> str:
    return "".join(
        f'<div class="month">{date.fromisoformat(f"{month}-01"):%B %Y}<b>{figure(value)}</b></div>'
        for month, value in months
    )


def _days(shown: Sequence[tuple[str, float | None]], days: Sequence[tuple[str, float | None]]) -> str:
    rows = [
        (f"{date.fromisoformat(day):%a %d %b}", max(value or 0, 0), figure(value), day)
        for day, value in shown
    ]
    return plots.bars(rows, "c3", max(value or 0 for _, value in days)) if rows else ""
