"""The words for the `caveats` of a report, which the page, the text and the commands share."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from spark.page import numbers
from spark.wording import counted

TITLE = "Counts and sums may be inexact"


def reasons(result: Mapping[str, Any]) -> list[str]:
    """Return a paragraph for each caveat. *result* is a report, or the result of `update_sensors`."""
    found = result.get("caveats", {})
    paragraphs = []
    if stops := found.get("unclean_stops"):
        last = found["last_recovery"]
        paragraphs.append(
            f"The broker had {counted(stops, 'unclean stop')}, such as a kill or a power failure"
            f" (last recovery: {numbers.moment(last['time'])} UTC, node {last['node']})."
            " Messages from just before a stop may be missing,"
            ' unless they were acknowledged with message_log.fsync = "ack".'
        )
    if repeats := found.get("possible_repeats"):
        paragraphs.append(
            f"{counted(repeats, 'message')} may count twice after being sent again (DUP)."
            " To count each once, put a time in the payload, and let its rule use that time"
            ' without repeats = "keep". The column dup of bronze/messages shows the topics.'
        )
    return paragraphs


def notice(result: Mapping[str, Any]) -> str:
    """Return the caveats as lines of text, or "" if there are none."""
    paragraphs = reasons(result)
    return "\n  ".join([f"{TITLE}:", *paragraphs]) if paragraphs else ""
