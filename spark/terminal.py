"""What `python -m spark` shows to a person at a terminal, in place of the lines for programs."""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from pyspark.sql import DataFrame

from spark.gold.summary import moment
from spark.page import numbers
from spark.page.caveats import notice
from spark.page.text import balance, outcomes, warnings
from spark.silver.suggestions import shortened

LISTED_SERIES = 12


@contextmanager
def without_startup_messages() -> Iterator[None]:
    """Hide the first messages and the later warnings of a JVM that starts in the block, unless it fails."""
    held: list[bytes] = []
    has_ended = threading.Event()
    source, sink = os.pipe()
    terminal = os.dup(2)

    def relay() -> None:
        with open(source, "rb") as lines:
            for line in lines:
                if not has_ended.is_set():
                    held.append(line)
                elif not line.lower().startswith(b"warning: "):
                    os.write(2, line)

    thread = threading.Thread(target=relay, name="java-stderr", daemon=True)
    thread.start()
    sys.stderr.flush()
    os.dup2(sink, 2)
    os.close(sink)
    try:
        try:
            yield
        finally:
            os.dup2(terminal, 2)
            os.close(terminal)
    except Exception:
        thread.join(1)  # the last lines have the cause
        os.write(2, b"".join(held))
        raise
    finally:
        has_ended.set()


def latest_values(latest: DataFrame) -> str:
    """Return a table of the busiest series in gold/latest, with numbers before texts."""
    rows = latest.selectExpr("*", "number IS NULL AS is_text", "unix_micros(time) AS at")
    ranked = rows.orderBy("is_text", rows["readings"].desc(), "series", "field").limit(LISTED_SERIES)
    cells = [
        [
            shortened(row.series, 50),
            shortened(row.field, 30),
            f"{row.number:.12g}" if row.text is None else shortened(row.text, 20),
            numbers.moment(moment(row.at)),
        ]
        for row in ranked.select("series", "field", "number", "text", "at").collect()
    ]
    if not cells:
        return "No values yet."
    total = len(cells) if len(cells) < LISTED_SERIES else latest.count()
    title = "Latest values" + f" ({len(cells)} of the {total:,} in gold/latest)" * (total > len(cells))
    table = [["series", "field", "value", "time (UTC)"], *sorted(cells)]
    widths = [max(map(len, column)) for column in zip(*table, strict=True)]
    return "\n".join([title, *("  " + "  ".join(map(str.ljust, row, widths)).rstrip() for row in table)])


def conclusion(latest: DataFrame, result: Mapping[str, Any]) -> str:
    """*result* is a report, or the result of `update_sensors`."""
    counts = [balance(result["decoding"])] if "decoding" in result else []
    if result["readings"]["points"]:
        counts.append(outcomes(result["readings"]))
    if not result.get("ok", True):
        counts.append("The audit FAILED: the report says what is missing.")
    parts = ("\n".join(counts), latest_values(latest), warnings(result["doubts"]), notice(result))
    return "\n\n".join(filter(None, parts))
