"""Continue the tables and checkpoints of pybroker 0.1.0 to 0.3.0. Every step can be repeated after a crash.

Those releases kept the progress of ingest in the format of a Spark checkpoint, and that of decoding in
silver/points. An interrupted batch may be in some tables and not in others; the jobs treat it as repeated.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from functools import reduce
from typing import Any
from urllib.parse import unquote

import pyarrow as pa
from pyarrow import parquet
from pyspark.sql import DataFrame
from pyspark.sql.types import StructType

from spark.bronze import checkpoint_of, ingest_progress, ingest_table
from spark.errors import Refused
from spark.hours import folder_of, key_of, values_of
from spark.log.listing import Positions
from spark.log.plan import of_offset
from spark.progress import before, furthest
from spark.schema import KINDS
from spark.silver.tables import FORMAT_FILE, Silver
from spark.storage import (
    Location,
    list_files,
    list_names,
    make_folder,
    move,
    open_binary,
    remove_tree,
    sync,
    write_durably,
)
from spark.tables import GAPS_TABLE, LINES_TABLE
from spark.tables.base import IDENTITY, Definition, Table, column_ddl
from spark.tables.delta_rs import DeltaRsTable, deltalake
from spark.tables.lake import BRONZE, DERIVED, FolderLake, Lake


def upgrade(lake: Lake) -> None:
    if not isinstance(lake, FolderLake) or not (any(_old_checkpoints(lake)) or _has_old_silver(lake)):
        return
    with lake.locked(DERIVED, BRONZE):
        print("upgrading the tables of an earlier release", file=sys.stderr, flush=True)
        names = [f"bronze/{kind}" for kind in KINDS] + [LINES_TABLE.name, GAPS_TABLE.name]
        silver = Silver(lake)
        rules = list_names(lake.root / "_schemas")
        names += [table.name for table in silver.all_tables()]
        names += [f"silver/{rule}/schema={number}" for rule in rules for number in silver.old_versions(rule)]
        for name in names:
            _finish_compaction(lake.root / name)
            _drop_wrong_statistics(lake, name)
        for kind in list(_old_checkpoints(lake)):
            _convert_checkpoint(lake, kind)
        if _has_old_silver(lake):
            _finish_decoding(lake)
            _convert_silver(Silver(lake))
        for name in names:
            for folder in ("_progress", "_batches", "_incoming"):
                remove_tree(lake.root / name / folder)
            remove_tree(lake.root / "_staging" / name.replace("/", "."))


def _old_checkpoints(lake: Lake) -> Iterator[str]:
    for kind in KINDS:
        names = list_names(checkpoint_of(lake, kind))
        if "first.json" in names or (
            "offsets" in names and "progress" not in names and lake.predates_marks()
        ):
            yield kind


def _has_old_silver(lake: Lake) -> bool:
    marker = lake.root / FORMAT_FILE
    if marker.exists():
        return marker.read_bytes() != b"3\n"
    return lake.predates_marks() and bool(list_names(lake.root / "silver"))


def _read_json(file: Location) -> Any:
    return json.loads(file.read_bytes()) if file.exists() else None


def _delta(lake: Lake, name: str) -> Any:
    """Return the `deltalake.DeltaTable`, or None if there is no such Delta table."""
    if "_delta_log" not in list_names(lake.root / name):
        return None
    return DeltaRsTable(lake.session, Definition(name, ""), lake.root / name, lake.staging).open()


def _add_action(table: Location, name: str, values: dict[str, str], changes_data: bool) -> Any:
    """Describe a file without bounds, which readers then cannot misread."""
    from deltalake.transaction import AddAction

    file: Any = table / name
    with file.open("rb") as stream:
        statistics = json.dumps({"numRecords": parquet.read_metadata(stream).num_rows})
        return AddAction(name, stream.seek(0, 2), values, 0, changes_data, statistics)


def _drop_wrong_statistics(lake: Lake, name: str) -> None:
    """0.1.0 and 0.2.0 wrote bounds without null counts, with which the filters of other readers lose rows."""
    if (table := _delta(lake, name)) is None:
        return
    actions = []
    for file in pa.table(table.get_add_actions(flatten=True)).to_pylist():
        if file.get("min.offset") is not None and file.get("null_count.offset") is None:
            values = values_of(key_of(file.get("partition.date"), file.get("partition.hour")))
            actions.append(_add_action(lake.root / name, unquote(file["path"]), values, False))
    if actions:
        table.create_write_transaction(actions, "append", table.schema(), table.metadata().partition_columns)


def _finish_compaction(table: Location) -> None:
    """Finish the swap that `_swap.json` records: one folder of an hour replaces several."""
    if swap := _read_json(table / "_swap.json"):
        new = table / swap["new"]
        stage = table / swap["stage"] if "stage" in swap else new.parent / f".{new.name}"
        if not stage.exists() and not new.exists():
            raise Refused(f"{table} is incomplete: a compaction left its rows in {stage}, which is missing")
        for folder in (table / name for name in swap["old"]):
            remove_tree(folder)
            remove_tree(stage.parent / f".{folder.name}")
        if stage.exists():
            move(stage, new)
        sync(new.parent)
        (table / "_swap.json").unlink()


def _convert_checkpoint(lake: Lake, kind: str) -> None:
    folder = checkpoint_of(lake, kind)
    progress = ingest_progress(lake, kind)

    def newest_offset(subfolder: str) -> Any:
        number = max((int(name) for name in list_names(folder / subfolder) if name.isdecimal()), default=None)
        if number is None:
            return _read_json(folder / "first.json") or {}
        return json.loads((folder / "offsets" / str(number)).read_bytes().splitlines()[2])

    if not progress.exists:
        planned = newest_offset("offsets")
        if not all(isinstance(place, dict) for place in planned.values()):  # Spark's own, of --source files
            progress.adopt_tables({})
            progress.save()
            return
        if planned or list_names(folder / "offsets"):
            progress.adopt_tables(of_offset(newest_offset("commits")))
            progress.begin(of_offset(planned))
    for name in ("offsets", "commits"):
        remove_tree(folder / name)
    for name in ("metadata", ".metadata.crc", "first.json"):
        (folder / name).unlink(missing_ok=True)


def _finish_decoding(lake: Lake) -> None:
    """Apply the journal of a batch that 0.2.0 or 0.3.0 committed, but did not move into all its tables."""
    root = lake.root
    if (journal := _read_json(root / "silver" / "_journal.json")) is None:
        return
    query, number, _ = journal["batch"]
    for name in journal["obsolete"]:
        remove_tree(root / name)
    for entry in journal["tables"]:
        path = root / entry["name"]
        is_delta = entry["layout"] == "delta"
        replaced = entry["replace"]
        own = f"batch={entry['place']}"
        if replaced and not is_delta:
            prefix = "date=" if replaced == "all" else f"{folder_of(key_of(*replaced))}/"
            for folder in {name.rpartition("/")[0] for name in list_files(path) if name.startswith(prefix)}:
                if not folder.endswith(own):
                    remove_tree(path / folder)
        files = {}
        for date, hour, name in entry["files"]:
            partition = folder_of(key_of(date, hour))
            target = f"{entry['place']}/{partition}/{name}" if is_delta else f"{partition}/{own}/{name}"
            files[target] = values_of(key_of(date, hour))
            if (root / "_staging" / "decode" / name).exists():
                make_folder((path / target).parent)
                move(root / "_staging" / "decode" / name, path / target)
                sync((path / target).parent)
        if is_delta:
            _commit_files(lake, entry, files, query, number)
    for name, text in journal["texts"].items():
        write_durably(root / name, text)


def _commit_files(lake: Lake, entry: Any, files: dict[str, dict[str, str]], query: str, number: int) -> None:
    from deltalake.transaction import CommitProperties, Transaction

    path = lake.root / entry["name"]
    schema = deltalake().Schema.from_json(entry["schema"])
    columns = ", ".join(map(column_ddl, StructType.fromJson(json.loads(entry["schema"]))))
    stored = DeltaRsTable(lake.session, Definition(entry["name"], columns), path, lake.staging)
    stored.create()
    table = stored.open()
    if table.transaction_version(query) == number:
        return
    if entry.get("extends"):
        table.alter.add_columns([field for field in schema.fields if field.name == "value"])
    replaced = entry["replace"]
    hour = values_of(key_of(*replaced)) if isinstance(replaced, list) else {}
    table.create_write_transaction(
        [_add_action(path, name, values, True) for name, values in files.items()],
        "overwrite" if replaced else "append",
        schema if replaced == "all" else table.schema(),
        ["date", "hour"],
        [(name, "=", value) for name, value in hour.items()] or None,
        commit_properties=CommitProperties(app_transactions=[Transaction(query, number)]),
    )


def _last_decoded(lake: Lake) -> tuple[int, Positions]:
    """Return the number and the end of the last batch that silver/points has."""
    points = lake.root / "silver" / "points"
    if journal := _read_json(lake.root / "silver" / "_journal.json"):
        return journal["batch"][1], of_offset(journal["batch"][2])
    folder = "_progress" if (table := _delta(lake, "silver/points")) is None else "_batches"
    names = (name for name in list_names(points / folder) if name.endswith(".json"))
    batches = [_read_json(points / folder / name) for name in names]
    if table is not None:
        batches += [json.loads(commit["batch"]) for commit in table.history() if "batch" in commit]
        versions = {query: table.transaction_version(query) for query in {each["query"] for each in batches}}
        batches = [each for each in batches if versions[each["query"]] == each["batch"]]
    last: Any = max(batches, key=lambda each: each["batch"], default={"batch": -1, "end": {}})
    return last["batch"], of_offset(last["end"])


def _convert_silver(silver: Silver) -> None:
    lake = silver.lake
    folder = lake.root / "silver"
    progress = silver.progress
    if not progress.exists:
        number, end = _last_decoded(lake)
        progress.batch = number + 1
        progress.adopt_tables(end)
        progress.notes["edges"] = _read_json(folder / "_edges.json") or _first_edges(
            folder / "_edges", number
        )
        progress.notes["needs_births"] = not (lake.root / FORMAT_FILE).exists()  # 0.1.0 kept no datatypes
        progress.notes["rules"] = _read_json(folder / "_rules.json")
        ingested = ingest_progress(lake, "messages")
        progress.begin(furthest(ingested.position, ingested.attempted))
    decoded = before(progress.position)
    if not (lake.root / FORMAT_FILE).exists():
        _merge_versions(silver)
        # 0.1.0 did not record the messages that no rule matched.
        outcomes = [table.read() for table in (silver.quarantine, *silver.rule_tables().values())]
        messages = ingest_table(lake, "messages").read().where(f"topic IS NOT NULL AND {decoded}")
        _append(silver.unmatched, messages, [*outcomes, silver.unmatched.read()])
    for rule, table in silver.rule_tables().items():
        rows = table.read().where(decoded).selectExpr("*", f"'{rule}' AS rule")
        _append(silver.empty, rows, [silver.points.read(), silver.empty.read()])
    remove_tree(folder / "_edges")
    remove_tree(lake.root / "_staging" / "decode")
    for name in ("_journal.json", "_plan.json", "_edges.json", "_rules.json"):
        (folder / name).unlink(missing_ok=True)
    write_durably(lake.root / FORMAT_FILE, "3\n")


def _append(table: Table, rows: DataFrame, others: list[DataFrame]) -> None:
    """Append those of *rows* that none of *others* has."""
    known = reduce(DataFrame.union, (each.select(*IDENTITY) for each in others))
    missing = rows.join(known, IDENTITY, "anti").localCheckpoint()
    if not missing.isEmpty():
        table.append(missing, "upgrade")


def _merge_versions(silver: Silver) -> None:
    """Merge the tables that 0.1.0 wrote for each type of a rule into the newest."""
    for rule in list_names(silver.lake.root / "_schemas"):
        if (rows := silver.all_versions(rule)) is not None:
            newest = silver.versions(rule).newest()[0]
            silver.rule_table(rule, newest).replace(rows.dropDuplicates(IDENTITY))
            for number in set(silver.old_versions(rule)) - {newest}:
                remove_tree(silver.lake.root / "silver" / rule / f"schema={number}")


def _first_edges(folder: Location, last_batch: int) -> dict[str, str]:
    """Return the state of the edge nodes from `<rule>/<batch>/`, where 0.1.0 kept it."""
    edges: dict[str, str] = {}
    files = [name for name in list_files(folder) if name.endswith(".parquet")]
    for number, name in sorted((int(name.split("/")[1]), name) for name in files):
        if number <= last_batch:
            with open_binary(folder / name) as file:
                edges.update(
                    (row["edge"], row["state"]) for row in parquet.ParquetFile(file).read().to_pylist()
                )
    return edges
