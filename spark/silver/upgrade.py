"""Convert the silver tables of pybroker 0.1.0, without decoding any message again.

That version kept one table per schema version, did not record unmatched messages, and could leave a batch
in some tables but not in others.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from functools import partial

import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import SparkSession

from spark.silver.ddl import VOID, Type, write_type
from spark.silver.progress import Offsets, reached
from spark.silver.scan import IDENTITY, before, files_by_hour, read_chunks, row_groups
from spark.silver.staging import (
    POINTS_TABLE,
    QUARANTINE_TABLE,
    UNMATCHED_TABLE,
    StagedFile,
    file_schema,
    write_file,
)
from spark.silver.tables import rules_in, version_folders, versions, wide_table
from spark.silver.tasks import Rewrite
from spark.silver.transaction import Catalog, Transaction
from spark.storage import Location, relative_name
from spark.tables import Batch, Hour, open_table
from spark.tasks import run_tasks

PLAN = "silver/_plan.json"


def upgrade_batch(catalog: Catalog) -> Batch:
    """Return the batch for the upgrade. It skips one number, which an interrupted batch may have used."""
    query, last, end = reached(catalog[POINTS_TABLE].progress())
    if last < 0 and (catalog.out / PLAN).exists():
        query = json.loads((catalog.out / PLAN).read_bytes())["query"]
    return Batch(query, last + 2, end)


def stage_upgrade(session: SparkSession | None, transaction: Transaction) -> None:
    catalog = transaction.catalog
    out = catalog.out
    end = dict(transaction.batch.end)
    transaction.lock_compaction()
    interrupted = transaction.batch._replace(number=transaction.batch.number - 1)
    for folder in catalog[POINTS_TABLE].path.glob(f"date=*/hour=*/batch={interrupted.name}"):
        transaction.obsolete.append(relative_name(folder, out))
    transaction.obsolete.append("silver/_edges")
    jobs = []
    for hour, files in files_by_hour(catalog[QUARANTINE_TABLE]).items():
        jobs.append(Rewrite(QUARANTINE_TABLE, hour, files, where=before(end)))
        transaction.replaced[QUARANTINE_TABLE] = "all"
    for rule in rules_in(out):
        stored = versions(out, rule)
        version, kind = stored.newest()
        newest = transaction.kinds[rule] = without_void_fields(kind)
        if newest != kind:
            transaction.texts[f"_schemas/{rule}/{version + 1}.ddl"] = write_type(newest) + "\n"
        transaction.replaced[rule] = "all"
        for number in version_folders(out, rule):
            table = wide_table(out, rule, number)
            for hour, files in files_by_hour(table).items():
                jobs.append(Rewrite(rule, hour, files, stored.read(number), newest, before(end)))
            if table.name != catalog[rule].name:
                transaction.obsolete.append(table.name)
    transaction.rewrite(session, jobs)
    handled: dict[Hour, list[Location]] = {}
    for staged in transaction.files:
        handled.setdefault(staged.hour, []).append(staged.file)
    tasks = [
        partial(find_unmatched, transaction.folder, hour, files, handled.get(hour, []), end)
        for hour, files in files_by_hour(open_table(out, "bronze/messages")).items()
    ]
    for found in run_tasks(session, tasks):
        transaction.files += found


def without_void_fields(kind: Type) -> Type:
    """Drop the fields that were only ever null, as `values.infer` does."""
    if isinstance(kind, dict):
        fields = {name: without_void_fields(each) for name, each in kind.items()}
        return {name: each for name, each in fields.items() if each != VOID} or VOID
    return [without_void_fields(kind[0])] if isinstance(kind, list) else kind


def find_unmatched(
    folder: Location, hour: Hour, bronze: Sequence[Location], handled: Sequence[Location], end: Offsets
) -> list[StagedFile]:
    """Stage the messages before *end* that are in none of the *handled* files."""
    schema = file_schema(UNMATCHED_TABLE)
    seen = list(read_chunks(row_groups(handled), IDENTITY))
    staged = []
    for rows in read_chunks(row_groups(bronze), schema.names, before(end) & pc.field("topic").is_valid()):
        if seen:
            nearby = pa.concat_tables(seen).filter(pc.field("offset").isin(rows["offset"].combine_chunks()))
            rows = rows.join(nearby, list(IDENTITY), join_type="left anti")
        if len(rows):
            staged.append(StagedFile(UNMATCHED_TABLE, hour, write_file(folder, schema, [rows])))
    return staged


def old_edges(out: Location, batch: Batch) -> dict[str, str]:
    """Return the state of each edge node after the last complete batch before the upgrade."""
    edges: dict[str, str] = {}
    complete = (marker.parent for marker in out.glob("silver/_edges/*/*/_SUCCESS"))
    for folder in sorted(complete, key=lambda folder: int(folder.name)):
        if int(folder.name) < batch.number - 1:
            for rows in read_chunks(row_groups(folder.glob("part-*")), ["edge", "state"]):
                edges.update(zip(rows["edge"].to_pylist(), rows["state"].to_pylist(), strict=True))
    return edges
