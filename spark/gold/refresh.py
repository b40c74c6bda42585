"""Computes the tables of gold for the hours that changed, and the books of the audit.

    OUT/gold/rates, topic_hours, client_hours, top, latency, drops, late, blocks    by date and hour
    OUT/gold/decoding, unmatched, series, values                                    by date and hour
    OUT/gold/topics, clients                                                        by date
    OUT/gold/audit                                                                  one file

Parquet, one sorted file an hour or day, replaced as a whole: made twice from the same rows it has the same
bytes, and what comes late changes the hour that it belongs to and no other.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from functools import cached_property, partial
from pathlib import Path
from typing import Any

from pyarrow import parquet
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql.pandas.types import from_arrow_schema

from spark.gold import audit, daily, decoding, hourly
from spark.gold.hours import (
    Marks,
    after,
    before,
    days_of,
    hour_of,
    key_of,
    marks,
    read_marks,
    touched,
    within,
    write_marks,
)
from spark.gold.rows import rows
from spark.schema import KINDS, Column
from spark.silver.progress import Offsets, reached
from spark.silver.scan import files_by_hour
from spark.silver.staging import POINTS_TABLE, QUARANTINE_TABLE, SHARED_TABLES, UNMATCHED_TABLE
from spark.silver.tables import has_current_format, points_table, rules_in, version_folders
from spark.storage import Location, hadoop_path
from spark.tables import hour_in, open_table, read_files
from spark.tasks import run_jobs

HOUR, DAY = ("date", "hour"), ("date",)
LATE_TYPES = {"received_at": "timestamp", "event_time": "timestamp", "date": "date", "hour": "int"}
DROPPED_WITHIN = 1  # hours after its message that a dropped delivery still finds it


class Gold:
    """The tables below OUT/gold. `refresh` first; `read` and `files` give one of them.

    *session* is asked for one when there is something to compute, and not before: a JVM takes seconds.
    """

    def __init__(self, session: Callable[[], SparkSession], out: Location) -> None:
        out = out.absolute()  # executors have another working folder
        self._session, self.out, self.path = session, out, out / "gold"
        self.books: list[audit.Account] = []
        self.balances: dict[str, dict[str, Any]] = {}  # rows of gold/decoding, by hour
        self.computed: set[str] = set()

    @cached_property
    def session(self) -> SparkSession:
        return self._session()

    @property
    def ok(self) -> bool:
        return all(account.ok for account in self.books) and all(row["ok"] for row in self.balances.values())

    def read(self, name: str, days: set[str] | None = None) -> DataFrame | None:
        """None where it has no rows yet. Files outside *days* may be left out."""
        path = self.path / name
        if isinstance(path, Path):
            return self.session.read.parquet(hadoop_path(path)) if any(path.rglob("part-*")) else None
        files = self.files(name) or list(path.glob("part-*"))
        if days is not None:
            files = [file for file in files if any(f"date={day}" in file.parts for day in days)]
        if not files:
            return None
        with files[0].open("rb") as stream:
            fields = from_arrow_schema(parquet.read_schema(stream))
        parts = HOUR[: len(files[0].relative_to(path).parts) - 1]
        columns = [Column("", field.name, field.dataType.simpleString()) for field in fields]
        columns += [Column("", part, LATE_TYPES[part]) for part in parts]
        return read_files(self.session, files, columns, parts)

    def files(self, name: str) -> list[Location]:
        """Of a table by hour or by day; in order of time."""
        path = self.path / name
        return sorted([*path.glob("date=*/part-*"), *path.glob("date=*/hour=*/part-*")])

    def refresh(self, since: str | None = None, until: str | None = None) -> None:
        """Every hour of the period whose files are not those that gold was made from; then the audit."""
        file = self.path / "_made_from.json"
        end = reached(points_table(self.out).progress())[2]  # before listing: decode may be running
        old, new = read_marks(file), self.sources()
        new |= {
            source: {} for source in old if source.startswith("silver/") and old[source] and source not in new
        }
        done: Marks = {}
        changed: dict[str, set[str]] = {"messages": set(), "events": set(), "silver": set()}
        for source, hours in new.items():
            was = old.get(source, {})
            mine = within(touched(was, hours), since, until)
            changed[source.removeprefix("bronze/") if source.startswith("bronze/") else "silver"] |= mine
            kept = {hour: digest for hour, digest in was.items() if hour not in mine}
            done[source] = kept | {hour: hours[hour] for hour in mine if hour in hours}
        self.computed = set().union(*changed.values())
        self.compute(changed["messages"], changed["events"], changed["silver"])
        # Messages that were pending may be decoded by now, although the files of their hour were listed.
        position = json.dumps([end, has_current_format(self.out)], sort_keys=True)
        pending = old.get("pending", {})
        stale = within((hour for hour in pending if pending[hour] != position), since, until)
        balanced = changed["messages"] | changed["silver"] | stale
        self.of_decoding(balanced, end)
        self.audit()
        waiting = (hour for hour, row in self.balances.items() if row["pending"])
        done["pending"] = {hour: position if hour in balanced else pending.get(hour, "") for hour in waiting}
        self.path.mkdir(parents=True, exist_ok=True)
        write_marks(file, done)

    def compute(self, messages: set[str], events: set[str], silver: set[str]) -> None:
        """The tables that are made from the given hours of each source, and no others."""
        if not (messages or events or silver):
            return
        bronze = {kind: files_by_hour(open_table(self.out, f"bronze/{kind}")) for kind in KINDS}

        def files(kind: str, keys: set[str]) -> list[Location]:
            return [file for key in sorted(keys) for file in bronze[kind].get(hour_of(key), ())]

        jobs = []
        for kind, keys, write in (
            ("messages", messages, hourly.write_traffic),
            ("events", events, hourly.write_latency),
        ):
            for key in sorted(keys):
                jobs.append(partial(write, self.path, hour_of(key), files(kind, {key})))
            for key in sorted(keys):
                jobs.append(partial(hourly.write_blocks, self.path, hour_of(key), kind, files(kind, {key})))
        for key in sorted(events | after(messages, DROPPED_WITHIN)):
            earlier = files("messages", before([key], DROPPED_WITHIN) - {key})
            sources = (files("events", {key}), files("messages", {key}), earlier)
            jobs.append(partial(hourly.write_drops, self.path, hour_of(key), *sources))
        rules: dict[str, dict[str, list[Location]]] = {key: {} for key in sorted(silver)}
        for name in self.silver_tables() if silver else ():
            for hour, found in files_by_hour(open_table(self.out, f"silver/{name}")).items():
                if key_of(hour) in rules:
                    rules[key_of(hour)].setdefault(name.partition("/")[0], []).extend(found)
        jobs += [partial(hourly.write_late, self.path, hour_of(key), each) for key, each in rules.items()]
        run_jobs(self.session, jobs)
        jobs = [partial(daily.write_topics, self.path, day) for day in sorted(days_of(messages))]
        for day in sorted(days_of(messages | events)):
            hours = {key_of((day, hour)) for hour in range(24)}
            jobs.append(partial(daily.write_clients, self.path, day, files("events", hours)))
        run_jobs(self.session, jobs)

    def sources(self) -> Marks:
        tables = [open_table(self.out, f"bronze/{kind}") for kind in KINDS]
        tables += [open_table(self.out, f"silver/{name}") for name in self.silver_tables()]
        tables += [open_table(self.out, name) for name in SHARED_TABLES]
        return {table.name: marks(table) for table in tables}

    def silver_tables(self) -> list[str]:
        """The tables of all rules, as paths below OUT/silver."""
        found = []
        for rule in rules_in(self.out):
            found += [f"{rule}/schema={number}" for number in version_folders(self.out, rule)] or [rule]
        return found

    def of_decoding(self, hours: set[str], end: Offsets) -> None:
        if not hours:
            return
        if not has_current_format(self.out):
            end = {}  # 0.1.0 did not record unmatched messages, so all are pending until the upgrade
        sources = {
            "bronze": ["bronze/messages"],
            "decoded": [f"silver/{name}" for name in self.silver_tables()],
            "quarantined": [QUARANTINE_TABLE],
            "unmatched": [UNMATCHED_TABLE],
            "points": [POINTS_TABLE],
        }
        files = {hour_of(key): {role: [] for role in sources} for key in sorted(hours)}
        for role, names in sources.items():
            for name in names:
                for hour, found in files_by_hour(open_table(self.out, name)).items():
                    if hour in files:
                        files[hour][role] += found
        jobs = [partial(decoding.compute_hour, self.path, hour, found, end) for hour, found in files.items()]
        run_jobs(self.session, jobs)

    def audit(self) -> None:
        """The books of all nodes and epochs, whatever the period: what is missing may be anywhere."""
        places = ("kind", "node", "epoch", "offset", "lost")
        lines, gaps = (
            open_table(self.out, "quarantine/lines"),
            open_table(self.out, "log_gaps", partitions=()),
        )
        self.books = []
        for kind in KINDS:
            counts = audit.merged(rows(self.files(f"blocks/{kind}"), *audit.COLUMNS))
            bad = (
                {**row, "absent": row["bad"].startswith("missing")}
                for row in rows(lines.files(), *places, "bad")
                if row["kind"] == kind
            )
            lost = (row for row in rows(gaps.files(), *places) if row["kind"] == kind)
            self.books += audit.accounts(kind, counts, bad, lost)
        audit.write(self.path / "audit", self.books)
        self.balances = {
            key_of(hour_in(file)): row
            for file in self.files("decoding")
            for row in rows([file], *decoding.COUNTS, "ok")
        }
