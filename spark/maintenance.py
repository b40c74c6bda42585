"""Keep the tables small: merge their files, and delete old days or one device."""

from __future__ import annotations

import json
import time
from collections.abc import Mapping
from functools import reduce
from typing import Any

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from spark.bronze import deletions, ends_of, ingest_table
from spark.errors import Refused
from spark.gold.readings import SERIES_NAME
from spark.gold.refresh import writers
from spark.gold.sensors import sensor_progress
from spark.gold.tables import GOLD_TABLES
from spark.hours import by_days, condition, key_of, moved, values_of
from spark.progress import Progress, furthest
from spark.schema import KINDS
from spark.session import crash_point, temporary_settings
from spark.silver import births
from spark.silver.frame import matches
from spark.silver.tables import Silver
from spark.tables import LINES_TABLE
from spark.tables.base import IDENTITY, Partition, Table
from spark.tables.lake import BRONZE, DERIVED, Lake

MAX_NAMED_SERIES = 10
# These jobs read payloads of any size, and the vectorized reader holds thousands of rows at once.
ROW_BY_ROW = {
    "spark.sql.parquet.enableVectorizedReader": "false",
    "spark.sql.execution.arrow.maxRecordsPerBatch": 256,
}


def _tables_of_ingest(lake: Lake) -> list[Table]:
    return [*(ingest_table(lake, kind) for kind in KINDS), lake.table(LINES_TABLE)]


def compact(lake: Lake, since: str | None, until: str, dry_run: bool, as_json: bool) -> None:
    """Merge the files of each hour in the period.

    Without *since*, look only at the hours that jobs have written since their last compaction, and also
    delete replaced files.
    """
    progress = Progress(lake.root / "_checkpoints" / "compact")
    jobs = writers(lake) | {"sensors": sensor_progress(lake.root)}
    written = _written_hours(progress, jobs) if since is None else None
    of_ingest = _tables_of_ingest(lake)
    for table in _compacted_tables(lake):
        locks = [DERIVED, BRONZE] if table in of_ingest else [DERIVED]
        for hour, partition in sorted(_partitions(table, written, since, until).items()):
            if partition.files <= partition.wanted_files:
                continue
            began = time.monotonic()
            place = values_of(hour)
            line: dict[str, Any] = {"table": table.name, "date": place["date"], "hour": int(place["hour"])}
            line |= {"files": partition.files, "bytes": partition.size}
            if dry_run:
                line |= {"wanted": partition.wanted_files, "dry_run": True}
            else:
                with lake.locked(*locks), temporary_settings(lake.session, ROW_BY_ROW):
                    # Decoding may have changed the table's type while this job waited.
                    current = next(
                        (each for each in Silver(lake).all_tables() if each.name == table.name), table
                    )
                    line["rows"] = current.read([hour]).count()
                    current.compact(hour, partition)
                line["files_after"] = sum(
                    each.files for each in table.partitions(hour, moved(hour, 1)).values()
                )
                line["seconds"] = round(time.monotonic() - began, 3)
            if as_json or dry_run:
                print(json.dumps(line), flush=True)
    if since is None and not dry_run:
        gold = (lake.table(definition) for definition in GOLD_TABLES.values())
        for table in (*of_ingest, *Silver(lake).all_tables(), *gold):
            if table.exists():
                table.vacuum()
        progress.notes = {name: job.mark for name, job in jobs.items()}
        if written is None:
            written = {hour for table in _compacted_tables(lake) for hour in table.partitions(until)}
        progress.notes["waiting"] = sorted(hour for hour in written if hour >= until)
        progress.save()


def _compacted_tables(lake: Lake) -> list[Table]:
    return [*_tables_of_ingest(lake), *Silver(lake).all_tables(), lake.table(GOLD_TABLES["readings"])]


def _written_hours(progress: Progress, jobs: Mapping[str, Progress]) -> set[str] | None:
    """Return the hours that may have new files, or None if any hour may."""
    changes = [job.changes_since(progress.notes.get(name)) for name, job in jobs.items()]
    if not progress.exists or not all(is_complete for _, is_complete in changes):
        return None
    return set(progress.notes["waiting"]).union(*(hours for hours, _ in changes))


def _partitions(table: Table, hours: set[str] | None, since: str | None, until: str) -> dict[str, Partition]:
    if hours is None:
        return table.partitions(since, until)
    found: dict[str, Partition] = {}
    for some in by_days((hour for hour in hours if hour < until), 1):
        found |= table.partitions(min(some), moved(max(some), 1))
    return found


def delete_days(lake: Lake, day: str, dry_run: bool) -> dict[str, int]:
    """Delete the days before *day*. Return the number of messages and events."""
    until = f"{day}T00"
    with lake.locked(DERIVED, BRONZE):
        tables = [*Silver(lake).all_tables(), *_tables_of_ingest(lake)]
        old = {table.name: table.partitions(None, until).keys() for table in tables}
        rows = {kind: ingest_table(lake, kind).read(old[f"bronze/{kind}"]) for kind in KINDS}
        counts = {kind: each.count() for kind, each in rows.items()}
        tables = [table for table in tables if old[table.name]]
        for table in tables:
            table.check_rewritable("delete old days")
        if dry_run:
            return counts
        for kind in KINDS:
            progress = deletions(lake, kind)
            hours = {hour for table in tables for hour in old[table.name]}
            if kind == "messages":
                with temporary_settings(lake.session, ROW_BY_ROW):
                    progress.notes["edges"] = births.declarations_after(lake, rows[kind])
            progress.notes["days_deleted"] = progress.label  # a new value makes gold keep its increases
            progress.finish(furthest(progress.position, ends_of(rows[kind])), hours)
        for table in tables:
            table.overwrite(old[table.name], None)
            crash_point("after one table")
    return counts


def delete_device(
    lake: Lake, topics: list[str], clients: list[str], series: list[str], dry_run: bool
) -> dict[str, int]:
    """Delete the messages of these Topic Filters, client IDs or series, and the events of the clients.

    Each row of bronze is reduced to its place in the log, so that the audit still finds every offset.
    Return the number of messages and events.
    """
    with lake.locked(DERIVED, BRONZE), temporary_settings(lake.session, ROW_BY_ROW):
        silver = Silver(lake)
        bronze = {kind: ingest_table(lake, kind) for kind in KINDS}
        is_client = F.col("client_id").isin(clients)
        found = [bronze["messages"].read().where(matches(topics) | is_client)]
        if series:
            found.append(silver.points.read().where(F.expr(SERIES_NAME).isin(series)))
        chosen = {"messages": _places(*found), "events": _places(bronze["events"].read().where(is_client))}
        hours = {kind: _count_by_hour(places) for kind, places in chosen.items()}
        if series:
            _check_unshared(silver.points.read(hours["messages"]), chosen["messages"], series)
        births.check_deletable(lake, chosen["messages"], hours["messages"])
        tables = [(table, "messages") for table in silver.all_tables()]
        tables += [(table, kind) for kind, table in bronze.items()]
        if series:  # the table that the selection reads changes last, so that a second run finds the rest
            tables.append(tables.pop(0))
        for table, kind in tables:
            if hours[kind].keys() & table.partitions().keys():
                table.check_rewritable("delete a device")
        if not dry_run and (edges := births.deleted_declarations(lake)):
            # Without the device's own BIRTH, its later messages must not get the names of an older one.
            erased = bronze["messages"].read(hours["messages"]).join(chosen["messages"], IDENTITY, "semi")
            progress = deletions(lake, "messages")
            progress.notes["edges"] = births.without_replaced(lake, edges, erased)
            progress.save()
        for table, kind in () if dry_run else tables:
            for some in by_days(hours[kind], 1):
                _erase(table, some, chosen[kind], is_bronze=table.name.startswith("bronze/"))
                crash_point("after one table")
        for kind in () if dry_run else KINDS:
            progress = deletions(lake, kind)
            progress.finish(progress.position, hours[kind])
    return {kind: sum(counts.values()) for kind, counts in hours.items()}


def _check_unshared(points: DataFrame, places: DataFrame, series: list[str]) -> None:
    """Raise Refused if the messages at *places* also have points of other series."""
    names = points.join(places, IDENTITY, "semi").selectExpr(f"{SERIES_NAME} AS name").distinct()
    others = names.where(~F.col("name").isin(series)).orderBy("name").limit(MAX_NAMED_SERIES + 1).collect()
    if others:
        listed = ", ".join(repr(name) for (name,) in others[:MAX_NAMED_SERIES])
        more = " and others" if len(others) > MAX_NAMED_SERIES else ""
        raise Refused(
            f"nothing was deleted, because the same messages also hold {listed}{more}, and only whole"
            " messages can be deleted. Name those in `series` too, or use `topics`"
        )


def _places(*parts: DataFrame) -> DataFrame:
    rows = reduce(DataFrame.union, (each.select(*IDENTITY, "date", "hour") for each in parts))
    return rows.distinct().localCheckpoint()


def _count_by_hour(places: DataFrame) -> dict[str, int]:
    return {
        key_of(date, hour): count for date, hour, count in places.groupBy("date", "hour").count().collect()
    }


def _erase(table: Table, hours: set[str], places: DataFrame, is_bronze: bool) -> None:
    places = places.where(condition(hours)).select(*IDENTITY)
    stored = table.find_whole(hours)
    if stored is None or (erased := stored.join(places, IDENTITY, "semi")).isEmpty():
        return
    rows = stored.join(places, IDENTITY, "anti")
    if is_bronze:
        start = "timestamp_seconds(unix_date(date) * 86400L + hour * 3600) AS received_at"
        rows = rows.unionByName(erased.selectExpr(*IDENTITY, start, "date", "hour"), allowMissingColumns=True)
    table.overwrite(hours, rows)
