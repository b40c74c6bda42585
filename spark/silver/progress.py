"""Which rows of bronze a batch of decode takes: a range of log offsets, so that compaction changes nothing.

Offsets are the log's: {node: {"e": epoch, "o": next offset}}. The progress of silver/points, the last table
that a batch commits, records how far decoding has come.
"""

from __future__ import annotations

import uuid
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

Offsets = dict[str, dict[str, int]]


class Plan(NamedTuple):
    query: str
    number: int
    start: Offsets
    end: Offsets
    batches: tuple[str, ...] | None  # of bronze, that have all of these rows; None: not known


def at(place: Mapping[str, int]) -> tuple[int, int]:
    return place["e"], place["o"]


def further(one: Offsets, other: Mapping[str, Mapping[str, int]]) -> Offsets:
    """For each node the later of two places."""
    found = dict(one)
    for node, place in other.items():
        if node not in found or at(place) > at(found[node]):
            found[node] = dict(place)
    return found


def reached(progress: Iterable[Mapping[str, Any]]) -> tuple[str, int, Offsets]:
    """(query, last batch, end) of the batches that are done; a new query and -1 where there are none."""
    query, number, end = "", -1, {}
    for kept in progress:
        if kept["batch"] >= number:
            query, number, end = kept["query"], kept["batch"], kept["end"]
    return query or uuid.uuid4().hex, number, end


def next_plan(
    done: tuple[str, int, Offsets], bronze: Iterable[Mapping[str, Any]], max_records: int
) -> Plan | None:
    """The next batches of bronze, *max_records* rows at most but one batch at least; None: nothing new."""
    query, last, start = done
    end, rows, known = start, 0, True
    names: list[str] = []
    ends = {(kept["query"], kept["batch"]): kept["end"] for kept in bronze}
    for kept in bronze:
        reach = further(end, kept["end"])
        if reach == end:
            continue
        if names and rows + kept.get("rows", 0) > max_records:
            break
        if kept["batch"] > 0:  # unless the batch before is known and taken, there may be more between
            previous = ends.get((kept["query"], kept["batch"] - 1))
            known = known and previous is not None and further(end, previous) == end
        names.append(f"{kept['query'][:8]}-{kept['batch']}")
        end, rows = reach, rows + kept.get("rows", 0)
    if end == start:
        return None
    return Plan(query, last + 1, start, end, tuple(names) if known else None)
