"""Plots of one page: bars as plain HTML, and plots over time as data that explorer.js gives to plotly."""

from __future__ import annotations

import json
from collections.abc import Sequence
from html import escape
from typing import NamedTuple

from spark.page import explorer
from spark.page import numbers as n


class Line(NamedTuple):
    """One series, with a text to hover over for each value. A value of None breaks the line."""

    name: str
    color: str
    values: list[float | None]
    texts: list[str]


def over_time(
    kind: str, moments: Sequence[int], step_seconds: float, lines: Sequence[Line], summaries: Sequence[str]
) -> str:
    """Return the legend and the element in which explorer.js draws a plot of *kind*, "rates" or "latency".

    *moments* are milliseconds since 1970. The hover label of each shows its entry of *summaries*.
    """
    if not explorer.scripts():
        return '<div class="empty">Install plotly to see this plot.</div>'
    figure = {
        "moments": moments,
        "stepMilliseconds": step_seconds * 1000,
        "lines": [line._replace(name=escape_for_plotly(n.name(line.name, 24)))._asdict() for line in lines],
        "summaries": summaries,
    }
    data = escape(json.dumps(figure, separators=(",", ":"), ensure_ascii=False))
    return (
        legend([(n.name(line.name), line.color) for line in lines])
        + f'<div id="{kind}" class="timeline" role="img" aria-label="Plot of {kind}" data-figure="{data}">'
        '</div><noscript><div class="empty">This plot needs JavaScript.</div></noscript>'
    )


def escape_for_plotly(text: str) -> str:
    """Escape tags, entities and `%{` templates. Quotes stay, because plotly does not decode `&quot;`."""
    return escape(text, quote=False).replace("%", "&#37;")


def breakable(name: str) -> str:
    """Escape a name, and let the browser break its line after each slash."""
    return escape(name).replace("/", "/<wbr>")


def bars(rows: Sequence[tuple[str, float, str, str]], color: str = "c1", most: float = 0) -> str:
    """Lying bars: (name, value, its text, title) each; *most*, or the longest, is as wide as the plot."""
    most = most or max((value for _, value, _, _ in rows), default=0) or 1
    found = []
    for name, value, text, title in rows:
        width = max(value / most * 100, 0.4 if value else 0)
        found.append(
            f'<div class="bar" title="{escape(title)}"><span class="name">{breakable(name)}</span>'
            f'<span class="track"><i style="width:{width:.2f}%;background:var(--{color})"></i></span>'
            f'<span class="value">{escape(text)}</span></div>'
        )
    return f'<div class="bars">{"".join(found)}</div>'


def strip(first: int, last: int, missing: Sequence[tuple[int, int]], title: str) -> str:
    """All offsets as one bar, with its holes; a hole is at least wide enough to be seen."""
    whole = max(last - first + 1, 1)
    holes = []
    for start, end in missing:
        left, wide = (start - first) / whole * 100, (end - start + 1) / whole * 100
        wide = max(wide, 0.5)
        said = f"missing: {start} to {end}" if start != end else f"missing: {start}"
        holes.append(f'<i style="left:{min(left, 100 - wide):.3f}%;width:{wide:.3f}%" title="{said}"></i>')
    return f'<div class="strip" title="{escape(title)}">{"".join(holes)}</div>'


def legend(lines: Sequence[tuple[str, str]]) -> str:
    """(name, color) each."""
    keys = [f'<span><i style="background:var(--{color})"></i>{escape(name)}</span>' for name, color in lines]
    return f'<div class="legend">{"".join(keys)}</div>'
