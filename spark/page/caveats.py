"""The words for the `caveats` of a report, which the page, the text and the commands share."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from spark.page import numbers
from spark.wording import counted, describe_node

TITLE = "Counts and sums may be inexact"


def reasons(result: Mapping[str, Any]) -> list[str]:
    """Return a paragraph for each caveat. *result* is a report, or the result of `update_sensors`."""
    found = result.get("caveats", {})
    paragraphs = []
    if dropped := found.get("not_logged"):
        paragraphs.append(
            f"The tables lack {counted(dropped, 'message')} that the broker could not write to its log,"
            " because the disk was full or too slow. Check the disk, raise message_log.maximum_records,"
            ' or set message_log.overflow = "block" to slow down the publishers instead.'
        )
    if unsafe := _stops_without_ack(found):
        which = "a stop" if unsafe == found["unclean_stops"] else f"{unsafe:,} of them"
        paragraphs.append(
            f"{_describe_stops(found)} Messages from just before {which} may be missing, because the log does"
            ' not show that message_log.fsync was "auto" or "ack", which protect acknowledged messages.'
            " A report of only later hours (see --last) has no such notice."
        )
    if repeats := found.get("possible_repeats"):
        paragraphs.append(
            f"{counted(repeats, 'message')} may count twice after being sent again (DUP)."
            " To count each once, put a time in the payload, and let its rule use that time"
            ' without repeats = "keep". The column dup of the table bronze/messages shows the topics.'
        )
    return paragraphs


def remark(result: Mapping[str, Any]) -> str:
    """Return a line about the unclean stops if none can have lost an acknowledged message, or else ""."""
    found = result.get("caveats", {})
    if not found.get("unclean_stops") or _stops_without_ack(found):
        return ""
    return (
        f"{_describe_stops(found)} Unless the log's disk was full or failing, no acknowledged message was"
        " lost, but QoS 0 messages may be missing."
    )


def notice(result: Mapping[str, Any]) -> str:
    """Return the caveats and the remark as lines of text, or "" if there are none."""
    paragraphs = reasons(result)
    warning = "\n  ".join([f"{TITLE}:", *paragraphs]) if paragraphs else ""
    return "\n".join(filter(None, (warning, remark(result))))


def _stops_without_ack(found: Mapping[str, Any]) -> int:
    return int(found.get("unclean_stops", 0) - found.get("stops_with_ack", 0))


def _describe_stops(found: Mapping[str, Any]) -> str:
    last = found["last_recovery"]
    return (
        f"The log shows {counted(found['unclean_stops'], 'unclean stop')}, such as a kill or a power failure"
        f" ({describe_node(last['node'])} last restarted at {numbers.moment(last['time'])} UTC)."
    )
