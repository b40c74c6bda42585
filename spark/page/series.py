"""Small plots of decoded values."""

from __future__ import annotations

import math
from collections.abc import Sequence
from html import escape
from typing import Any

from spark.page import numbers, plots

LARGEST_PLOTTED = 1e300  # differences of larger values overflow
TICK_CHARACTERS = 7


def figure(series: dict[str, Any], moments: Sequence[int], color: str) -> str:
    """Draw the mean as a line, and the range of each bucket as a band."""
    scale = value_scale(series["min"], series["max"])
    present = [at for at, mean in enumerate(series["means"]) if mean is not None]

    def path(name: str) -> list[tuple[float, float]]:
        return [(plots.x_of(at, len(moments)), plots.y_of(series[name][at], scale)) for at in present]

    stroke = f'stroke="var(--{color})"'
    outline = plots.joined([*path("highs"), *reversed(path("lows"))])
    dots = "".join(f"M{x:.1f} {y:.1f}h.01" for x, y in path("means"))
    shapes = (
        f'<polygon class="band" fill="var(--{color})" points="{outline}"/>'
        f'<polyline class="curve thin" {stroke} points="{plots.joined(path("means"))}"/>'
        f'<path class="curve dots" {stroke} d="{dots}"/>'
    )
    tips = []
    for at, moment in enumerate(moments):
        values = {"max": series["highs"][at], "mean": series["means"][at], "min": series["lows"][at]}
        rows = [(color, name, f"{value:.10g}") for name, value in values.items() if value is not None]
        tips.append(plots.tip(numbers.clock(moment, "%d %b %H:%M:%S"), rows))
    base = axis_base(scale.ticks)
    field = numbers.name(series["field"])
    picture = plots.plot(
        field,
        shapes,
        scale,
        lambda tick: f"{tick - base:+.3g}" if base else tick_label(tick),
        plots.times(moments),
        tips,
    )
    note = f"{numbers.name(series.get('series', series['topic']))} · {numbers.count(series['count'])} values"
    if base:
        note += f" · axis relative to {base:.12g}"
    return f'<div class="series"><h3>{escape(field)}</h3><p class="note">{escape(note)}</p>{picture}</div>'


def tick_label(value: float) -> str:
    text = f"{value:.7g}"
    return text if len(text) <= TICK_CHARACTERS else f"{value:.2g}"


def axis_base(ticks: Sequence[float]) -> float:
    """Return a number to subtract from the ticks if short labels cannot show them exactly; otherwise 0."""
    tolerance = (ticks[1] - ticks[0]) / 100
    return 0 if all(abs(float(tick_label(tick)) - tick) <= tolerance for tick in ticks) else ticks[0]


def value_scale(low: float, high: float) -> plots.Scale:
    """Return a scale with round ticks that includes *low* and *high*, but not necessarily zero."""
    low, high = (max(-LARGEST_PLOTTED, min(LARGEST_PLOTTED, each)) for each in (low, high))
    if math.isclose(low, high, rel_tol=1e-12, abs_tol=1e-300):
        margin = max(abs(low) / 10, 1)
        low, high = low - margin, high + margin
    step = numbers.ticks(high - low, 3)[1]
    ticks = [count * step for count in range(math.floor(low / step), math.ceil(high / step) + 1)]
    return plots.Scale(lambda value: min(1, max(0, (value - ticks[0]) / (ticks[-1] - ticks[0]))), ticks)
