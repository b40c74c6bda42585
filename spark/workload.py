"""Estimate the work of a run from the sizes of files, before the JVM starts."""

from __future__ import annotations

import math
import os
from collections.abc import Sequence
from pathlib import Path

from spark.gold.sensors import sensor_progress
from spark.log.listing import Log, LogUnreadable, Positions, Segment
from spark.progress import Progress
from spark.silver.provenance import is_settled
from spark.silver.rules import Rule
from spark.silver.tables import PROGRESS_FOLDER
from spark.storage import Location

# The traffic tables of an hour are computed again from all its records, which is cheaper than decoding.
SAME_HOUR_WEIGHT = 0.1


def has_other_rules(out: Location | None, rules: Sequence[Rule]) -> bool:
    """Return True if the tables in the local folder *out* may have to be decoded again."""
    if not isinstance(out, Path):
        return False
    try:
        progress = Progress(out / PROGRESS_FOLDER)
    except OSError:  # the jobs report the cause
        return False
    return bool(progress.position) and not is_settled(progress.notes, rules)


def estimate_work(log: Location, out: Location | None) -> float:
    """Return the work ahead, in bytes of uncompressed log. A log behind a URL counts as endless.

    A message is new until the sensor tables have it. Unless *out* is a local folder, all count as new.
    """
    if not isinstance(log, Path):
        return math.inf
    try:
        position = sensor_progress(out).position if isinstance(out, Path) else {}
        messages = Log(log, "messages").segments()
        hours = {each.hour for each in messages if _new_share(each, position)}
        weights = {each: _new_share(each, position) for each in messages}
        return sum(
            _uncompressed_bytes(each) * (weights.get(each, 0) + SAME_HOUR_WEIGHT)
            for each in (*messages, *Log(log, "events").segments())
            if each.hour in hours
        )
    except (OSError, LogUnreadable):  # the jobs report the cause
        return math.inf


def _new_share(segment: Segment, position: Positions) -> float:
    epoch, offset = max(position.get(segment.node, (0, 0)), (segment.epoch, segment.first))
    new = max(segment.last + 1 - offset, 0) if epoch == segment.epoch else 0
    return new / (segment.last + 1 - segment.first)


def _uncompressed_bytes(segment: Segment) -> int:
    with open(str(segment.path), "rb") as file:
        if not segment.gz:
            return file.seek(0, os.SEEK_END)
        file.seek(-4, os.SEEK_END)  # ISIZE, in RFC 1952
        return int.from_bytes(file.read(), "little")
