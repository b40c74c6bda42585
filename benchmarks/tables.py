"""Format the results of benchmarks as Markdown tables."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

# The headings of pybroker's columns.
SOURCE = "pybroker"
COMPILED = "compiled"
RELEASE = "release"


def markdown(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    rule = ["---", *["---:"] * (len(head) - 1)]
    return "\n".join(f"| {' | '.join(row)} |" for row in (head, rule, *rows))


def short(value: float | None) -> str:
    if value is None:
        return ""
    size = abs(value)
    return f"{value:,.0f}" if size >= 100 else f"{value:.1f}" if size >= 10 else f"{value:.2f}"


def between(document: str, name: str, text: str) -> str:
    """Return *document* with *text* between the markers of *name*."""
    begin, end = f"<!-- {name}: begin -->\n", f"<!-- {name}: end -->\n"
    head, found, rest = document.partition(begin)
    _, found_end, tail = rest.partition(end)
    if not found or not found_end:
        raise ValueError(f"the markers of {name} are missing")
    return f"{head}{begin}{text}\n{end}{tail}"
