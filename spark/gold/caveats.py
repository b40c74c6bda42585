"""Find the signs that messages were lost or repeated before they reached the log, which no audit can see.

A gap marker proves that the log has dropped messages. A broker logs `recovered` if an earlier run has left
segments open; no acknowledged message is missing if that run's `opened` event names the `fsync` `ack`, or
`auto` while the disk worked. A client sets DUP on a message that it sends again, but such a record may be the
only copy.

The progress keeps the findings by hour of arrival, so an update reads only the hours that have changed.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from datetime import timedelta
from typing import Any, NotRequired, TypedDict

from spark.bronze import deletions, ingest_progress, ingest_table
from spark.gold.readings import MAY_REPEAT
from spark.gold.sensors import Sensors
from spark.gold.values import HOUR
from spark.hours import is_within, key_of
from spark.progress import Progress
from spark.session import tuned_for
from spark.silver.times import EPOCH
from spark.tables.base import IDENTITY
from spark.tables.lake import Lake

OPENED_WITH_ACK = ("messages: fsync=auto", "messages: fsync=ack")
SEGMENT_EPOCH = re.compile(r"\.(\d{10})\.")
UNKNOWN_EPOCH = -1


class Stop(TypedDict):
    """An unclean stop, as the next start of its node has logged it."""

    node: str
    epoch: int  # of that start
    time: str  # of the recovery, in UTC
    hour: str  # of the recovery
    first_hour: str  # of the node's last message before the stop, if that is known
    killed: NotRequired[list[int]]  # the epochs of the recovered segments


class Caveats:
    """The caller holds the lock DERIVED, and has refreshed *sensors*."""

    def __init__(self, lake: Lake, sensors: Sensors) -> None:
        self._lake = lake
        self._sensors = sensors
        self._messages = ingest_table(lake, "messages")
        self._progress = Progress(lake.root / "gold" / "_sensors" / "caveats")
        self._stops: list[Stop] = self._progress.notes.get("stops", [])
        self._repeats: dict[str, int] = self._progress.notes.get("repeats", {})
        self._drops: dict[str, int] = self._progress.notes.get("drops", {})
        # By node. They outlast the deletion of their events, because a broker may run for years.
        ack_epochs: dict[str, list[int]] = self._progress.notes.get("ack_epochs", {})
        self._ack_epochs = {node: set(epochs) for node, epochs in ack_epochs.items()}
        self._is_current = "drops" in self._progress.notes  # 0.10.0 did not look for them

    def refresh(
        self, hours_without_dup: Collection[str] = (), hours_without_drops: Collection[str] = ()
    ) -> None:
        """Examine the hours that jobs have changed. The arguments name hours that need no such search."""
        events = {"ingest": ingest_progress(self._lake, "events"), "delete": deletions(self._lake, "events")}
        readings = {"sensors": self._sensors.progress}
        marks = {name: job.mark for name, job in (events | readings).items()}
        if self._is_current and marks == self._progress.notes.get("marks"):
            return
        self._find_stops(self._changed_hours(events))
        hours = self._changed_hours(readings)
        if hours is None:
            hours = {*self._messages.partitions(), *self._repeats, *self._drops}
        self._repeats = {hour: count for hour, count in self._repeats.items() if hour not in hours}
        self._repeats |= self._count_repeats(hours.difference(hours_without_dup))
        self._drops = {hour: count for hour, count in self._drops.items() if hour not in hours}
        self._drops |= self._count_drops(hours.difference(hours_without_drops))
        self._progress.notes = {
            "marks": marks,
            "stops": self._stops,
            "repeats": self._repeats,
            "drops": self._drops,
            "ack_epochs": {node: sorted(epochs) for node, epochs in self._ack_epochs.items()},
        }
        self._progress.save()
        self._is_current = True

    def summary(self, since: str | None = None, until: str | None = None) -> dict[str, Any]:
        """Return the `caveats` of a report on this period."""
        stops = [
            stop
            for stop in self._stops
            if is_within(stop["hour"], since, None) and is_within(stop["first_hour"], None, until)
        ]
        last = max(stops, key=lambda stop: (stop["time"], stop["node"]), default=None)
        repeats = (count for hour, count in self._repeats.items() if is_within(hour, since, until))
        return {
            "unclean_stops": len(stops),
            "last_recovery": {"node": last["node"], "time": last["time"]} if last else None,
            "possible_repeats": sum(repeats),
            "stops_with_ack": sum(map(self._was_with_ack, stops)),
            "not_logged": sum(count for hour, count in self._drops.items() if is_within(hour, since, until)),
        }

    def _was_with_ack(self, stop: Stop) -> bool:
        with_ack = self._ack_epochs.get(stop["node"], ())
        return all(epoch in with_ack for epoch in stop.get("killed", [UNKNOWN_EPOCH]))

    def _changed_hours(self, jobs: dict[str, Progress]) -> set[str] | None:
        """Return None if any hour may have changed."""
        if not self._is_current:
            return None
        changes = [job.changes_since(self._progress.notes["marks"][name]) for name, job in jobs.items()]
        if not all(is_complete for _, is_complete in changes):
            return None
        return {hour for hours, _ in changes for hour in hours}

    def _find_stops(self, hours: set[str] | None) -> None:
        if hours == set():
            return
        known = {(stop["node"], stop["epoch"]): stop for stop in self._stops}
        stops = {key: stop for key, stop in known.items() if hours and stop["hour"] not in hours}
        if (events := ingest_table(self._lake, "events").find(hours)) is not None:
            starts = events.where(f"event = 'log' AND (state = 'recovered' OR reason IN {OPENED_WITH_ACK})")
            columns = ("unix_micros(received_at)", "node", "epoch", "coalesce(reason, '')")
            with tuned_for(self._lake.session, 0):  # the filter lets a reader skip most files
                rows = starts.selectExpr(*columns).collect()
            for microseconds, node, epoch, reason in sorted(rows):
                if reason in OPENED_WITH_ACK:
                    self._ack_epochs.setdefault(node, set()).add(epoch)
                    continue
                time = (EPOCH + timedelta(microseconds=microseconds)).replace(tzinfo=None)
                hour = key_of(time.date(), time.hour)
                found = Stop(node=node, epoch=epoch, time=time.isoformat(), hour=hour, first_hour=hour)
                stop = stops.setdefault((node, epoch), known.get((node, epoch), found))
                killed = int(segment[1]) if (segment := SEGMENT_EPOCH.search(reason)) else UNKNOWN_EPOCH
                stop["killed"] = sorted({killed, *stop.get("killed", ())})
        if new := [stop for key, stop in stops.items() if key not in known]:
            self._find_first_hours(new)
        self._stops = list(stops.values())

    def _find_first_hours(self, stops: list[Stop]) -> None:
        """A broker may be down for hours, and the messages that it has lost belong to the time before."""
        hours = {stop["hour"] for stop in stops}
        hours |= {max(self._sensors.hours(None, hour), default=hour) for hour in hours}
        rows = self._messages.read(hours).select("node", "epoch", *HOUR).distinct().collect()
        for stop in stops:
            earlier = (row for row in rows if row.node == stop["node"] and row.epoch < stop["epoch"])
            last = max((key_of(row.date, row.hour) for row in earlier), default=stop["hour"])
            stop["first_hour"] = min(last, stop["hour"])

    def _count_drops(self, hours: set[str]) -> dict[str, int]:
        """Count, by hour, the messages that gap markers stand for."""
        if not hours or (messages := self._messages.find(hours)) is None:
            return {}
        with tuned_for(self._lake.session, 0):  # the filter lets a reader skip most files
            sums = messages.where("lost > 0").groupBy(*HOUR).sum("lost").collect()
        return {key_of(date, hour): count for date, hour, count in sums}

    def _count_repeats(self, hours: set[str]) -> dict[str, int]:
        """Count, by hour, the DUP messages with a reading that would be used even if it were a repeat."""
        sensors = self._sensors
        if not any(rule.get("repeats") == "keep" for rule in sensors.rule_settings.values()):
            hours = {hour for hour in hours if sensors.counts([hour])["by_arrival"]}
        if not hours:
            return {}
        with tuned_for(self._lake.session, sensors.counts(hours)["points"]):
            resent = self._messages.read(hours).where("dup").select(*IDENTITY)
            if resent.isEmpty():
                return {}
            unchecked = sensors.table("readings").read(hours).where(f"used AND NOT ({MAY_REPEAT})")
            places = unchecked.join(resent, IDENTITY, "semi").select(*IDENTITY, *HOUR).distinct()
            counts = places.groupBy(*HOUR).count().collect()
        return {key_of(date, hour): count for date, hour, count in counts}
