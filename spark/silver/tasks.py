"""The functions that run on executors. Each writes only new files, so Spark may repeat it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import groupby, pairwise
from typing import NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from spark.log.workers import settle_in
from spark.silver.ddl import Type
from spark.silver.rules import Rule
from spark.silver.scan import CHUNK_ROWS, IDENTITY, RowGroup, read_chunks, row_groups, topic_in
from spark.silver.sparkplug import EdgeNode
from spark.silver.sparkplug_reader import edge_key
from spark.silver.staging import StagedFile, file_schema, write_file
from spark.silver.values import from_column
from spark.silver.worker import TIMESTAMP, Outcome, Worker, fit_with_extras, with_values
from spark.storage import Location
from spark.tables import Hour, hour_in

BRONZE = pa.schema(
    {
        "node": pa.string(),
        "epoch": pa.int64(),
        "offset": pa.int64(),
        "received_at": TIMESTAMP,
        "topic": pa.string(),
        "client_id": pa.string(),
        "retain": pa.bool_(),
        "payload": pa.binary(),
        "size": pa.int32(),
    }
)


class Deferred(NamedTuple):
    """Sparkplug messages that wait to be grouped by edge node."""

    hour: Hour
    file: Location
    topics: Counter[str]


class Context(NamedTuple):
    folder: Location  # for staged files
    rules: Sequence[Rule]
    kinds: Mapping[str, Type]
    selected: pc.Expression | None  # other rows only update the state of edge nodes


def decode_messages(
    context: Context, groups: Sequence[RowGroup], where: pc.Expression
) -> tuple[Outcome, list[Deferred]]:
    """Decode the selected rows of bronze, except Sparkplug messages, which `decode_edges` handles."""
    settle_in()
    worker = Worker(context.folder, context.rules, context.kinds)
    deferred = []
    for hour, same_hour in groupby(groups, lambda group: hour_in(group.file)):
        for rows in read_chunks(same_hour, BRONZE.names, where & pc.field("topic").is_valid()):
            rules = {topic: worker.router.match(topic) for topic in rows["topic"].unique().to_pylist()}
            if topics := [topic for topic, rule in rules.items() if rule and rule.format == "sparkplug"]:
                waiting = rows.filter(topic_in(topics))
                file = write_file(context.folder, BRONZE, [waiting])
                deferred.append(Deferred(hour, file, Counter(waiting["topic"].to_pylist())))
                rows = rows.filter(~topic_in(topics))
            if context.selected is not None:
                rows = rows.filter(context.selected)
            worker.decode(hour, rows.sort_by("topic"))
    return worker.finish(), deferred


def decode_edges(context: Context, deferred: Sequence[Deferred], edges: Mapping[str, str | None]) -> Outcome:
    """Decode the Sparkplug messages of *edges*, starting from the given state of each."""
    worker = Worker(context.folder, context.rules, context.kinds)
    worker.edges.update({key: EdgeNode.from_json(state) for key, state in edges.items() if state})
    parts = []
    hours: list[Hour] = []
    for hour, file, topics in deferred:
        if wanted := [topic for topic in topics if edge_key(topic) in edges]:
            for part in read_chunks(row_groups([file]), None, topic_in(wanted)):
                parts.append(part)
                hours += [hour] * len(part)
    rows = pa.concat_tables(parts)
    ignored = set()
    if context.selected is not None:
        ignored = set(rows.filter(~context.selected)["topic"].unique().to_pylist())
    for hour, run in groupby(arrival_order(rows), hours.__getitem__):
        positions = list(run)
        for start in range(0, len(positions), CHUNK_ROWS):
            worker.decode(hour, rows.take(positions[start : start + CHUNK_ROWS]), ignored)
    return worker.finish()


def arrival_order(rows: pa.Table) -> list[int]:
    """Order the rows of each broker by offset, since clocks can go back, and merge brokers by time."""
    order: list[int] = pc.sort_indices(rows, [(name, "ascending") for name in IDENTITY]).to_pylist()
    nodes = rows["node"].to_pylist()
    times = rows["received_at"].cast(pa.int64()).to_pylist()
    for previous, position in pairwise(order):
        if nodes[previous] == nodes[position]:
            times[position] = max(times[position], times[previous])
    return sorted(order, key=times.__getitem__)


class Rewrite(NamedTuple):
    """A copy of files from one hour of a table, with fewer rows or another `value` type."""

    table: str
    hour: Hour
    files: Sequence[Location]
    old: Type | None = None
    new: Type | None = None
    where: pc.Expression | None = None


def rewrite(folder: Location, jobs: Sequence[Rewrite]) -> list[StagedFile]:
    staged = []
    for job in jobs:
        schema = file_schema(job.table, job.new)
        for rows in read_chunks(row_groups(job.files), None, job.where):
            if job.old is not None and job.new is not None:
                extras = rows["extra"].to_pylist() if "extra" in rows.column_names else [None] * len(rows)
                _, values = fit_with_extras(
                    from_column(rows["value"], job.old), extras, job.new, inferred=False
                )
                others = rows.select([name for name in schema.names if name not in ("value", "extra")])
                file = write_file(folder, schema, with_values(others, values, extras, job.new))
            else:
                file = write_file(folder, schema, [rows])
            staged.append(StagedFile(job.table, job.hour, file, job.new))
    return staged


def distinct_topics(files: Sequence[Location], rules: Sequence[str] | None = None) -> set[str]:
    """Return the topics in *files*; with *rules*, only from rows whose `rule` is one of them."""
    columns = ["topic", "rule"] if rules else ["topic"]
    where = pc.field("rule").isin(rules) if rules else pc.field("topic").is_valid()
    chunks = read_chunks(row_groups(files), columns, where)
    return {topic for rows in chunks for topic in rows["topic"].unique().to_pylist()}


def topics_by_hour(
    hours: Sequence[tuple[Hour, Sequence[Location]]], rules: Sequence[str] | None
) -> dict[Hour, set[str]]:
    return {hour: distinct_topics(files, rules) for hour, files in hours}
