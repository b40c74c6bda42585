"""Phrases that the jobs, the doubts and the report share."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

DEFAULT_NODE = "broker"  # of message_log.node
MIN_RATE_ROWS = 1000  # the time of a smaller batch is mostly fixed cost
DOUBTFUL_STEP = "has a step that may be no consumption"
MISMATCH_ADVICE = (
    "The second figure is right, unless the meter was exchanged, was reset or rolled over,"
    " its first or last reading is false, or several meters share the series."
)


def counted(value: int, noun: str, write: Callable[[int], str] = "{:,}".format, *, plural: str = "") -> str:
    """Return "1 message" or "1,234 messages"."""
    return f"{write(value)} {noun if value == 1 else plural or noun + 's'}"


def describe_node(name: str) -> str:
    """Name a node only if the user has named it."""
    return "the broker" if name == DEFAULT_NODE else f'the node "{name}"'


def describe_batch(batch: Mapping[str, Any], *notes: str) -> str:
    """Return the line for a person that goes with the JSON line of a batch."""
    rows, seconds, bad = batch["rows"], batch["seconds"], batch.get("bad")
    if "kind" in batch:
        noun = "message" if batch["kind"] == "messages" else "broker event"
        work = f"read {counted(rows, noun)} from the log"
        trouble = bad and f"{counted(bad, 'damaged line')} (see the table quarantine/lines)"
    else:
        failed = (bad or 0) + batch.get("unmatched", 0)
        share = f"{rows - failed:,} of " if failed else ""
        messages = (
            f"{counted(rows, 'earlier message')} again" if "redo" in batch else counted(rows, "message")
        )
        work = f"{'decoded' if 'unmatched' in batch else 'counted'} {share}{messages}"
        trouble = bad and f"{bad:,} could not be read (see the table quarantine/payloads)"
    rate = f" ({rows / seconds:,.0f} a second)" if seconds and rows >= MIN_RATE_ROWS else ""
    age = "" if batch.get("age") is None else f"the newest arrived {batch['age']:,.1f} s ago"
    return "; ".join(filter(None, (f"{work} in {seconds:.1f} s{rate}", age, trouble, *notes)))


def mismatch(increase: float, unexplained: float) -> str:
    return f"counted {amount(increase)}, but the meter moved by {amount(increase + unexplained)}"


def amount(value: float) -> str:
    """Return a meter's consumption with all its whole digits: 35.8, 1,234,567."""
    return f"{value:,.0f}" if 1e4 <= abs(value) < 1e15 else f"{round(value, 6) or 0:,.5g}"
