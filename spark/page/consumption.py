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
OMISSIONS = {
    "falls": "Left out, because they often fall (declare each as a total, a counter or a gauge)",
    "limit": "Left out for lack of room (--series chooses others)",
}
LEFT_OUT = OMISSIONS | {
    "repeat": "Left out, because they repeat a meter above",
    "zero": "Left out, because they have only read 0",
}


def left_out_lines(left_out: Mapping[str, Any]) -> list[str]:
    """Return a sentence for each reason, with the names of its meters."""
    lines = []
    for reason, words in LEFT_OUT.items():
        names = [name_of(each) for each in left_out["meters"] if each["reason"] == reason]
        if reason == "limit" and left_out["more"]:
            names.append(f"up to {left_out['more']:,} more")
        if names:
            lines.append(f"{words}: {', '.join(names)}.")
    return lines


def name_of(row: Mapping[str, Any]) -> str:
    return f"{n.name(row['field'], 200)} of {n.name(row['series'], 200)}"


def notes_of(row: Mapping[str, Any]) -> list[str]:
    """Return the sentences that belong beside the figures of a meter or another series."""
    return list(filter(None, (*row.get("doubts", ()), row.get("mismatch"), row.get("advice"))))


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
    body += "".join(f'<p class="note mismatch">{escape(note)}</p>' for note in notes_of(meter))
    if meter.get("line"):
        body += f'<p class="note"><code>{escape(meter["line"])}</code></p>'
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
