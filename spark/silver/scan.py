"""Find and read ranges of log offsets in Parquet files, in chunks of bounded size."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import IO, Any, NamedTuple, TypeVar

import pyarrow as pa
import pyarrow.compute as pc
from pyarrow import parquet

from spark.silver.progress import Offsets, Plan, at
from spark.storage import Location
from spark.tables import Hour, Table, hour_in, locked, settle

T = TypeVar("T")

IDENTITY = ("node", "epoch", "offset")
TASK_ROWS = 100_000
MIN_TASK_ROWS = 10_000
CHUNK_ROWS = 50_000
CHUNK_BYTES = 16 << 20
READ_ROWS = 8192
BATCH_NAME = re.compile(r"(?:batch=|data/)([0-9a-f]{8}-\d+)")


class RowGroup(NamedTuple):
    file: Location
    number: int
    rows: int
    bounds: dict[str, tuple[Any, Any]]  # minimum and maximum, for columns that have statistics

    def may_contain(self, column: str, values: Iterable[Any]) -> bool:
        bounds = self.bounds.get(column)
        return bounds is None or any(bounds[0] <= value <= bounds[1] for value in values)

    def overlaps(self, start: Offsets, end: Offsets) -> bool:
        if not all(name in self.bounds for name in IDENTITY):
            return True
        low, high = zip(*(self.bounds[name] for name in IDENTITY), strict=True)
        return any(
            low[0] <= node <= high[0]
            and low[1:] < at(stop)
            and (node not in start or high[1:] >= at(start[node]))
            for node, stop in end.items()
        )


@contextmanager
def opened(file: Location) -> Iterator[IO[bytes]]:
    """Open a Parquet file. Arrow's errors for damaged data do not name the file, so add its name."""
    with file.open("rb") as stream:
        try:
            yield stream
        except (OSError, pa.ArrowInvalid) as error:
            raise OSError(f"cannot read {file}: {' '.join(str(error).split())}") from None


def row_groups(files: Iterable[Location], columns: Sequence[str] = (*IDENTITY, "size")) -> list[RowGroup]:
    """Read the footers of *files*, with the bounds of *columns*."""
    found = []
    for file in files:
        with opened(file) as stream:
            metadata = parquet.read_metadata(stream)
        for number in range(metadata.num_row_groups):
            group = metadata.row_group(number)
            bounds = {}
            for column in map(group.column, range(group.num_columns)):
                if column.path_in_schema in columns and column.statistics and column.statistics.has_min_max:
                    bounds[column.path_in_schema] = (column.statistics.min, column.statistics.max)
            found.append(RowGroup(file, number, group.num_rows, bounds))
    return found


def list_files(table: Table) -> list[Location]:
    """List a table at a moment when compaction is not swapping its folders, which would hide rows."""
    with ExitStack() as lock:
        if table.layout == "parquet" and isinstance(table.path, Path) and table.path.is_dir():
            lock.enter_context(locked(table.path))
            settle(table.path, alone=True)
        return sorted(table.files(), key=str)


def files_by_hour(table: Table) -> dict[Hour, list[Location]]:
    hours: dict[Hour, list[Location]] = {}
    for file in list_files(table):
        hours.setdefault(hour_in(file), []).append(file)
    return dict(sorted(hours.items()))


def files_of_hour(table: Table, hour: Hour) -> list[Location]:
    if table.layout != "parquet":
        return files_by_hour(table).get(hour, [])
    settle(table.path)
    return sorted(table.path.glob(f"date={hour[0]}/hour={hour[1]}/batch=*/part-*"), key=str)


class FooterCache:
    """Finds the row groups of a plan. Files never change, so each footer is read once."""

    def __init__(self) -> None:
        self.footers: dict[Location, list[RowGroup]] = {}

    def select(self, bronze: Table, plan: Plan, progress: Iterable[Mapping[str, Any]] = ()) -> list[RowGroup]:
        """*progress* is that of bronze. It names the folders of each batch, which saves listing the table."""
        groups = self._recorded(bronze, plan, progress) or self._listed(bronze, plan)
        return [group for group in groups if group.overlaps(plan.start, plan.end)]

    def _recorded(self, bronze: Table, plan: Plan, progress: Iterable[Mapping[str, Any]]) -> list[RowGroup]:
        """Return nothing unless the recorded folders still have all rows; compaction replaces them."""
        names = set(plan.batches or ())
        batches = [kept for kept in progress if f"{kept['query'][:8]}-{kept['batch']}" in names]
        if not all("folders" in kept for kept in batches):
            return []
        folders = (bronze.path / folder for kept in batches for folder in kept["folders"])
        try:
            groups = row_groups(file for folder in folders for file in sorted(folder.glob("part-*"), key=str))
        except FileNotFoundError:
            return []
        return groups if sum(group.rows for group in groups) == sum(kept["rows"] for kept in batches) else []

    def _listed(self, bronze: Table, plan: Plan) -> list[RowGroup]:
        footers = {}
        for file in list_files(bronze):
            batch = BATCH_NAME.search("/".join(file.parts[-5:]))
            if plan.batches is None or batch is None or batch[1] in plan.batches:
                footers[file] = self.footers.get(file) or row_groups([file])
        self.footers = footers
        return [group for groups in footers.values() for group in groups]


def pack(items: Iterable[T], rows: Callable[[T], int], cores: int = 1) -> list[list[T]]:
    """Divide *items* among tasks of about TASK_ROWS rows, or smaller ones if that keeps all *cores* busy."""
    sized = [(item, rows(item)) for item in items]
    limit = min(TASK_ROWS, max(MIN_TASK_ROWS, sum(size for _, size in sized) // cores))
    tasks: list[list[T]] = []
    total = limit
    for item, size in sized:
        if total >= limit:
            tasks.append([])
            total = 0
        tasks[-1].append(item)
        total += size
    return tasks


def before(end: Offsets) -> pc.Expression:
    """Return the filter for records that precede *end*."""
    epoch = pc.field("epoch")
    found = pc.scalar(False)
    for node, place in end.items():
        earlier = (epoch < place["e"]) | ((epoch == place["e"]) & (pc.field("offset") < place["o"]))
        found |= (pc.field("node") == node) & earlier
    return found


def topic_in(topics: Iterable[str]) -> pc.Expression:
    return pc.field("topic").isin(pa.array(list(topics), pa.string()))


def without_views(batch: pa.RecordBatch) -> pa.Table:
    """Convert the view types of files that deltalake compacted; most Arrow functions reject them."""
    table = pa.Table.from_batches([batch])
    schema = pa.schema(map(plain_field, table.schema))
    return table if schema == table.schema else table.cast(schema)


def plain_field(field: pa.Field) -> pa.Field:
    kind = field.type
    if pa.types.is_struct(kind):
        return field.with_type(pa.struct(map(plain_field, kind)))
    if pa.types.is_map(kind):
        return field.with_type(pa.map_(plain_field(kind.key_field), plain_field(kind.item_field)))
    if pa.types.is_list(kind):
        return field.with_type(pa.list_(plain_field(kind.value_field)))
    return field.with_type({pa.string_view(): pa.string(), pa.binary_view(): pa.binary()}.get(kind, kind))


def read_chunks(
    groups: Iterable[RowGroup], columns: Sequence[str] | None, where: pc.Expression | None = None
) -> Iterator[pa.Table]:
    """Yield the matching rows. Small files are combined and large ones are split."""
    waiting: list[pa.Table] = []
    rows = size = 0
    for group in groups:
        largest_payload = group.bounds.get("size", (0, 0))[1]
        batch_rows = min(READ_ROWS, 4 + 4 * CHUNK_BYTES // (largest_payload + 1))
        with opened(group.file) as stream:
            reader = parquet.ParquetFile(stream, coerce_int96_timestamp_unit="us", pre_buffer=False)
            for batch in reader.iter_batches(batch_rows, [group.number], columns, use_threads=False):
                table = without_views(batch)
                if where is not None:
                    table = table.filter(where)
                if not len(table):
                    continue
                if waiting and (
                    rows >= CHUNK_ROWS or size >= CHUNK_BYTES or table.schema != waiting[0].schema
                ):
                    yield pa.concat_tables(waiting)
                    waiting = []
                    rows = size = 0
                waiting.append(table)
                rows += len(table)
                size += table.nbytes
    if waiting:
        yield pa.concat_tables(waiting)
