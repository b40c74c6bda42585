"""Keep the sensor tables up to date with silver/points.

`readings`, `quality` and `values` are partitioned by arrival, and `intervals` by the day of the readings. The
progress links the two: for each hour of arrival, it lists the ten-minute intervals that have its readings. So
a late message costs its own hour and day, not the time in between. `sensor_days` has each series' first and
last values of each day, which give `latest` and the neighbours of an increase without reading intervals.

Work is noted in the progress before it starts, and can be repeated after a kill.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from contextlib import AbstractContextManager
from datetime import timedelta
from typing import Any, TypedDict

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from spark.bronze import deletions, ingest_table
from spark.gold import intervals, quality, readings, values
from spark.gold.tables import DAYS_AT_ONCE, SENSOR_TABLES, write_partitions
from spark.gold.values import HOUR, INTERVAL_NUMBER, INTERVAL_SECONDS
from spark.hours import by_days, is_within, key_of, moved
from spark.progress import Progress, before
from spark.session import crash_point, temporary_settings, tuned_for
from spark.silver.tables import Silver
from spark.silver.times import EPOCH
from spark.tables.base import Table, struct_type
from spark.tables.lake import Lake

BY_ARRIVAL = ("readings", "quality", "values")
SETTINGS = {
    # These queries have no joins, so planning them again would only add a job for each shuffle.
    "spark.sql.adaptive.enabled": "false",
    # The JVM does not compile a longer method, such as the one that Spark would generate for a meter.
    "spark.sql.codegen.hugeMethodLimit": "8000",
}


class Hour(TypedDict):
    """The state of one hour of arrival. Intervals are numbered from 1970."""

    digest: str  # of its points
    stated: list[int]  # the intervals of its device times, including repeats
    used: list[int]  # the intervals of its used readings and prompt repeats
    counts: dict[str, int]


class Sensors:
    """The caller holds the lock DERIVED."""

    def __init__(self, lake: Lake, silver: Silver) -> None:
        self._lake = lake
        self._silver = silver
        self._bronze = ingest_table(lake, "messages")
        self.progress = Progress(lake.root / "gold" / "_sensors")
        self.rule_settings: dict[str, Any] = silver.progress.notes.get("settings", {})
        self._notes = self.progress.notes
        self._hours: dict[str, Hour] = self._notes.setdefault("hours", {})
        self._keeps_increases = False

    def table(self, name: str) -> Table:
        return self._lake.table(SENSOR_TABLES[name], like=self._bronze)

    def refresh(self, period: tuple[str | None, str | None] | None = None) -> set[str]:
        """Compute the hours that jobs have changed, and return them.

        Within *period*, also look for changes that other programs have made.
        """
        jobs = {"decode": self._silver.progress, "delete": deletions(self._lake, "messages")}
        changes = [job.changes_since(self._notes.get(name)) for name, job in jobs.items()]
        stale = {hour for hours, _ in changes for hour in hours}.union(self._notes.get("stale", ()))
        if not all(is_complete for _, is_complete in changes):
            period = (None, None)
        if not self.progress.exists or self._has_lost_rows(period):
            stale |= self._start_again()
            period = (None, None)
        if period is not None:
            stale |= self._differing_hours(*period)
        marks = {name: job.mark for name, job in jobs.items()}
        days_deleted = jobs["delete"].notes.get("days_deleted")
        self._keeps_increases = days_deleted != self._notes.get("days_deleted")
        if stale or self._keeps_increases or not self.progress.exists:
            with temporary_settings(self._lake.session, SETTINGS):
                stale = self._compute(stale)
            self._notes |= marks | {"stale": [], "intervals": [], "days_deleted": days_deleted}
            self.progress.finish({}, stale)
        return stale

    def hours(self, since: str | None, until: str | None) -> list[str]:
        return [hour for hour in self._hours if is_within(hour, since, until)]

    def counts(self, hours: Collection[str]) -> dict[str, int]:
        return {name: self._sum(name, hours) for name in ("points", *quality.COUNTS)}

    def failed_hours(self) -> set[str]:
        """Return the hours in which a point has no outcome, or several."""
        return {
            key
            for key, hour in self._hours.items()
            if hour["counts"]["points"] != sum(hour["counts"].get(name, 0) for name in quality.OUTCOMES)
        }

    def notable_topics(self, hours: Collection[str]) -> list[dict[str, Any]]:
        if not self._sum("notable", hours):
            return []
        with self._tuned_for(hours):
            return quality.notable_topics(self.table("quality").read(hours))

    def _sum(self, name: str, hours: Iterable[str]) -> int:
        return sum(self._hours[hour]["counts"].get(name, 0) for hour in hours if hour in self._hours)

    def _tuned_for(self, hours: Iterable[str]) -> AbstractContextManager[None]:
        return tuned_for(self._lake.session, self._sum("points", hours))

    def _stated(self, hours: Iterable[str]) -> set[int]:
        return {number for hour in hours if hour in self._hours for number in self._hours[hour]["stated"]}

    def _used(self, hours: Iterable[str]) -> set[int]:
        return {number for hour in hours if hour in self._hours for number in self._hours[hour]["used"]}

    def _hours_using(self, numbers: set[int]) -> set[str]:
        return {key for key, hour in self._hours.items() if not numbers.isdisjoint(hour["used"])}

    def _has_lost_rows(self, period: tuple[str | None, str | None] | None) -> bool:
        """Return True if a table is missing, or lacks a partition that the next update could need."""
        hours = self._hours.keys() - self._notes.get("stale", ())
        days = _days(self._used(hours))
        expected = {
            "readings": hours,
            "quality": hours,
            "values": {hour for hour in hours if self._sum("numbers", [hour])},
            "intervals": days,
            "sensor_days": _months(days),
            "latest": {""} if days else set(),
        }
        for name, keys in expected.items():
            if keys:
                # The newest partition stands for the table, even outside the period.
                newest = max(keys) or None
                since = newest if period is None else period[0] and newest and min(period[0], newest)
                stored = self.table(name).partitions(since)
                if any(key not in stored for key in keys if is_within(key, since, None)):
                    return True
        return False

    def _start_again(self) -> set[str]:
        """Forget all results, and return the hours that have had some."""
        hours = set(self._hours).union(*(self.table(name).partitions() for name in BY_ARRIVAL))
        self._hours.clear()
        for name in ("latest", "sensor_days", "intervals"):
            table = self.table(name)
            table.overwrite(table.partitions(), None)
        return hours

    def _differing_hours(self, since: str | None, until: str | None) -> set[str]:
        current = {(hour, each.digest) for hour, each in self._silver.points.partitions(since, until).items()}
        known = {(hour, self._hours[hour]["digest"]) for hour in self.hours(since, until)}
        return {hour for hour, _ in current ^ known}

    def _compute(self, stale: set[str]) -> set[str]:
        """Return *stale*, and the later hours in which a repeat may have lost or gained its original."""
        numbers = self._used(stale).union(self._notes.get("intervals", ()))
        stated = self._stated(stale)
        for hours in by_days(stale, DAYS_AT_ONCE):
            self._survey(hours)
        stated |= self._stated(stale)
        first = min(stale, default="")
        stale = stale | {
            key for key, hour in self._hours.items() if key > first and not stated.isdisjoint(hour["stated"])
        }
        numbers |= self._used(stale)
        self._note_work(stale, numbers)
        for hours in by_days(stale, DAYS_AT_ONCE):
            self._compute_arrivals(hours)
        numbers |= self._used(stale)
        self._note_work(stale, numbers)
        if numbers:
            self._compute_times(numbers)
        return stale

    def _note_work(self, hours: set[str], numbers: set[int]) -> None:
        self._notes |= {"stale": sorted(hours), "intervals": sorted(numbers)}
        self.progress.save()
        crash_point("after sensor progress")

    def _classified(self, hours: Collection[str]) -> DataFrame:
        return readings.classify(
            self._silver.points.read(hours).where(before(self._silver.progress.position))
        )

    def _survey(self, hours: set[str]) -> None:
        """Count the points of *hours*, and find the intervals of their device times."""
        partitions = self._silver.points.partitions(min(hours), moved(max(hours), 1))
        for hour in hours:
            self._hours.pop(hour, None)
        if hours.isdisjoint(partitions):
            return
        stated = F.expr(f"if(time_source = 'device', {INTERVAL_NUMBER}, NULL)")
        groups = self._classified(hours).groupBy(*HOUR, stated, F.expr(readings.IS_REPLACED)).count()
        for *place, number, is_replaced, count in groups.collect():
            key = key_of(*place)
            new = Hour(digest=partitions[key].digest, stated=[], used=[], counts={"points": 0})
            entry = self._hours.setdefault(key, new)
            entry["counts"]["points"] += count
            if is_replaced:
                entry["counts"]["replaced"] = count
            if number is not None:
                entry["stated"].append(number)

    def _compute_arrivals(self, hours: set[str]) -> None:
        if hours.isdisjoint(self._hours):
            for name in BY_ARRIVAL:
                self.table(name).overwrite(hours, None)
            return
        stated = self._stated(hours)
        last = max(hours)
        earlier = {hour for hour in self._hours_using(stated) - hours if hour < last}
        with self._tuned_for(hours | earlier):
            table = self.table("readings")
            rows = self._classified(hours)
            if stated and self._sum("replaced", hours):
                rows = readings.follow_device_clock(rows)
            rows = rows.selectExpr(*self._columns("readings"), "true AS is_new")
            if earlier:
                originals = table.read(earlier).where(f"used AND {_is_in(INTERVAL_NUMBER, stated)}")
                rows = rows.union(originals.selectExpr(*self._columns("readings"), "false"))
            if stated:
                rows = readings.mark_repeats(rows)
            table.overwrite(hours, rows.where("is_new").drop("is_new"))
            stored = self.table("readings").read(hours)
            write_partitions(self.table("values"), hours, values.values(stored))
            write_partitions(self.table("quality"), hours, quality.by_topic(stored))
            self._record_counts(hours)

    def _record_counts(self, hours: set[str]) -> None:
        sums = {name: f"sum({name})" for name in (*quality.COUNTS, "numbers")}
        sums["notable"] = f"count_if({quality.IS_NOTABLE})"
        measures = map(F.expr, ("array_distinct(flatten(collect_set(intervals)))", *sums.values()))
        totals = self.table("quality").read(hours).groupBy(*HOUR).agg(*measures)
        for date, hour, used, *counts in totals.collect():
            entry = self._hours[key_of(date, hour)]
            entry["used"] = used
            entry["counts"].update(zip(sums, counts, strict=True))

    def _compute_times(self, numbers: set[int]) -> None:
        """Compute these intervals, the increases beside them, and the latest values."""
        changed = _days(numbers)
        with self._tuned_for(self._hours):
            for days in by_days(changed, DAYS_AT_ONCE):
                self._compute_days(days, {number for number in numbers if _day(number) in days})
            # A later group of days may change the increases of an earlier one.
            if _days(self._used(self._hours)) - changed or len(changed) > DAYS_AT_ONCE:
                unlinked = intervals.unlinked_days(self.table("sensor_days").read()).collect()
                for days in by_days((day for (day,) in unlinked), DAYS_AT_ONCE):
                    self._compute_days(days, set())
            all_days = self.table("sensor_days").find()
            self.table("latest").overwrite([""], all_days and intervals.latest(all_days))

    def _compute_days(self, days: set[str], numbers: set[int]) -> None:
        """Write *days* again. The intervals *numbers* come from the readings, and the others are kept."""
        wanted = (
            self.table("readings").read(self._hours_using(numbers)).where(_is_in(INTERVAL_NUMBER, numbers))
        )
        is_new = _is_in(f"unix_seconds(event_time) DIV {INTERVAL_SECONDS}", numbers)
        is_other_day = f"NOT {_is_in('string(day)', days)}"
        all_days = self.table("sensor_days").find()
        rows = intervals.updated(
            intervals.by_interval(wanted),
            self.table("intervals").read(days & _days(self._used(self._hours))),  # the others keep no row
            is_new,
            all_days and all_days.where(is_other_day),
            self._keeps_increases,
        )
        rows = readings.with_sql(
            rows, date="date_from_unix_date(int(floor(unix_seconds(event_time) / 86400)))"
        )
        self.table("intervals").overwrite(days, rows)
        summaries = intervals.by_day(self.table("intervals").read(days))
        if (kept := self.table("sensor_days").find(_months(days))) is not None:
            summaries = summaries.unionByName(kept.where(is_other_day), True)
        write_partitions(self.table("sensor_days"), _months(days), summaries)

    def _columns(self, name: str) -> list[str]:
        return struct_type(self._lake.session, SENSOR_TABLES[name].columns).names


def _day(number: int) -> str:
    return (EPOCH + timedelta(seconds=number * INTERVAL_SECONDS)).date().isoformat()


def _days(numbers: Iterable[int]) -> set[str]:
    per_day = 86_400 // INTERVAL_SECONDS
    return set(map(_day, {number - number % per_day for number in numbers}))


def _months(days: Iterable[str]) -> set[str]:
    return {f"{day[:7]}-01" for day in days}


def _is_in(expression: str, wanted: Collection[int] | Collection[str]) -> str:
    return f"({expression} IN ({', '.join(sorted(map(repr, wanted)))}))" if wanted else "false"
