"""Draws the ratios to the baseline as an SVG bar chart with a logarithmic axis."""

from __future__ import annotations

from html import escape
from math import ceil, floor, log2

from tables import COMPILED, SOURCE, Results, short

SECTIONS = {"fleet-cpu": "Device fleets: CPU per message", "pipelined": "Pipelined publishers: throughput"}
COLOURS = {SOURCE: "#0072b2", COMPILED: "#e69f00"}
WIDTH, LEFT, RIGHT, TOP, ROW, BAR = 800, 260, 730, 56, 26, 10  # pixels


def text(x: float, y: float, content: str, attributes: str = "") -> str:
    return f'<text x="{x:.0f}" y="{y:.0f}" {attributes}>{escape(content)}</text>'


def rectangle(x: float, y: float, width: float, height: float, colour: str) -> str:
    return f'<rect x="{x:.1f}" y="{y:.0f}" width="{width:.1f}" height="{height:.0f}" fill="{colour}"/>'


def draw(results: Results) -> str:
    builds = [build for build in COLOURS if build in results.brokers]
    rows = [row for table in SECTIONS for row in results.rows(table)]
    exponents = [log2(results.ratio(*row, build) or 1) for row in rows for build in builds]
    lowest = floor(min([-1, *exponents]))
    highest = ceil(max([1, *exponents]))
    height = TOP + ROW * (len(rows) + len(SECTIONS)) + BAR

    def position(ratio: float) -> float:
        return LEFT + (RIGHT - LEFT) * (log2(ratio) - lowest) / (highest - lowest)

    parts = [rectangle(0, 0, WIDTH, height, "white")]
    parts.append(
        text(10, 22, f"Relative to {results.brokers[0]}: left is worse, right is better", 'font-size="15"')
    )
    for index, build in enumerate(builds):
        x = WIDTH - 200 + 100 * index
        parts += [rectangle(x, 13, BAR, BAR, COLOURS[build]), text(x + 15, 22, build)]
    for exponent in range(lowest, highest + 1):
        x = position(2**exponent)
        parts.append(rectangle(x, TOP, 1, height - TOP - BAR, "#ddd" if exponent else "black"))
        parts.append(text(x, TOP - 6, f"{2**exponent:g}x", 'text-anchor="middle"'))
    y = TOP
    for table, heading in SECTIONS.items():
        parts.append(text(10, y + 17, heading, 'font-weight="bold"'))
        y += ROW
        for scenario, figure in results.rows(table):
            parts.append(text(10, y + 14, figure.title))
            for index, build in enumerate(builds):
                ratio = results.ratio(scenario, figure, build)
                _, fault = results.measure(scenario, figure, build)
                start, end = sorted((position(1), position(ratio or 1)))
                top = y + index * BAR
                parts.append(rectangle(start, top, end - start, BAR - 1, COLOURS[build]))
                parts.append(text(end + 4, top + 8, f"{short(ratio)} {fault}", 'font-size="10"'))
            y += ROW
    attributes = f'width="{WIDTH}" height="{height}" font-family="sans-serif" font-size="12"'
    return "\n".join([f'<svg xmlns="http://www.w3.org/2000/svg" {attributes}>', *parts, "</svg>\n"])
