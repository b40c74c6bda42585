"""Tables below OUT, in two layouts, written batch by batch so that a batch that is done again counts once.

    OUT/bronze/messages, OUT/bronze/events    spark.schema.bronze_columns; by date and hour
    OUT/quarantine/lines                      spark.schema.QUARANTINE_LINES; by date and hour
    OUT/log_gaps                              spark.schema.LOG_GAPS; not partitioned
    OUT/_checkpoints/<job>                    Spark's own; it and the tables belong together

parquet: `<table>/date=2026-11-27/hour=21/batch=<first 8 of the query id>-<number>/part-*.parquet`, replaced
as a whole when the batch is done again, and `<table>/_progress/<batch>.json` once the batch is done:
{"query", "batch", "end", ...}. A batch with a higher number than the highest of its query in `_progress` is
being written, or was when its job was killed: leave it alone. Reading gives a column `batch`.

delta: a Delta table. Files are in `data/<batch>-<uuid>/date=/hour=/`; the commit has the transaction (query
id, number of the batch) and, under "batch", what `_progress` has in the other layout. Tables on S3
always have this layout, since the other one renames folders. Delta removes old commits, so `_batches` has a
copy of what the last two say.

While a compaction puts one folder `batch=c<first>~<last>.<id>` in the place of others, `_swap.json` says so:
whoever reads the table by this module finishes that first. Others may see an hour without them for a moment.
Unfinished and replaced files are below OUT/_staging, because DuckDB reads hidden folders of a table too.

`open_table(out, name)` finds out which layout a table has; `read` gives an empty DataFrame before the first
batch; `hours` says what each hour is made of, so that one can see which hours changed.
"""

from __future__ import annotations

import fcntl
import json
import os
import re
import shutil
import uuid
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, NamedTuple
from urllib.parse import unquote

from pyspark.sql import functions as F
from pyspark.sql.pandas.types import from_arrow_schema
from pyspark.sql.types import StructType

from spark.delta_statistics import files_without_null_counts, statistics
from spark.log.rows import arrow_schema
from spark.s3 import S3Path
from spark.schema import LOG_GAPS, PARTITIONS, QUARANTINE_LINES, Column, bronze_columns, ddl
from spark.session import Refused, crash_point
from spark.storage import Location, hadoop_path, locate, move, write_whole
from spark.storage import sync as sync

if TYPE_CHECKING:
    from deltalake import DeltaTable
    from pyspark.sql import DataFrame, SparkSession

LAYOUTS = ("parquet", "delta")
KEPT = 100  # files in _progress, of each query
KEPT_COMMITS = 1000  # of a Delta table, in memory
BATCH_FOLDER = re.compile(r"batch=([0-9a-f]{8})-(\d+)")

Hour = tuple[str, int]  # date and hour
Replace = Hour | Literal["all"] | None


class Batch(NamedTuple):
    """One micro-batch of one streaming query; its name is in every path that it writes."""

    query: str  # id of the query, which a checkpoint keeps
    number: int
    end: Mapping[str, Any] = {}  # offsets of the source at its end

    @property
    def name(self) -> str:
        return f"{self.query[:8]}-{self.number}"


class Staged(NamedTuple):
    """Files of a batch that is not done yet."""

    place: str
    schema: str  # of Spark, JSON: a Delta table has the same


SWAP = "_swap.json"  # {"stage": folder, "new": folder, "old": [folders]}, while they change places


def hidden(folder: Path) -> Path:
    """Where 0.1.0 and 0.2.0 kept *folder* during a swap."""
    return folder.with_name(f".{folder.name}")


@contextmanager
def locked(path: Path) -> Iterator[None]:
    """Nobody else swaps folders of the table *path* meanwhile."""
    with (path / "_compact.lock").open("a") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield


def swap(path: Path, stage: Path, old: Sequence[Path]) -> None:
    """The folder *stage* takes the place of the folders *old* of one hour, from the journal on. Locked."""
    for file in [*stage.iterdir(), stage, stage.parent]:
        sync(file)
    names = {
        "stage": os.path.relpath(stage.resolve(), path.resolve()),
        "new": str((old[0].parent / stage.name.removeprefix(".")).relative_to(path)),
        "old": [str(each.relative_to(path)) for each in old],
    }
    crash_point("before journal")
    write_whole(path / SWAP, json.dumps(names))
    sync(path)
    crash_point("after journal")
    settle(path, alone=True)


def settle(path: Location, alone: bool = False) -> None:
    """Finish a swap of the table *path* that has begun, or wait until it is done. *alone*: it is locked."""
    if not (path / SWAP).exists():
        return
    if not alone:
        with locked(path):
            settle(path, alone=True)
        return
    with suppress(FileNotFoundError):
        names = json.loads((path / SWAP).read_text())
        old, new = [path / each for each in names["old"]], path / names["new"]
        stage = path / names["stage"] if "stage" in names else hidden(new)
        removed = [stage.with_name(f".{folder.name}") for folder in old]
        for folder, aside in zip(old, removed, strict=True):
            with suppress(FileNotFoundError):
                folder.rename(aside)
            crash_point("after one is hidden")
        if stage.exists():
            stage.rename(new)
        elif not new.exists():
            raise Refused(f"{path} is incomplete: a compaction left its rows in {stage}, which is missing")
        sync(new.parent)
        crash_point("after the new one is shown")
        for aside in removed:
            shutil.rmtree(aside, ignore_errors=True)
            crash_point("after one is removed")
        (path / SWAP).unlink()
        sync(path)


class Table(ABC):
    """`stage` rows of a batch or `adopt` files, then `commit`: again too, after a crash at any point."""

    layout = ""

    def __init__(self, out: Location, name: str, partitions: Iterable[str] = PARTITIONS) -> None:
        self.name, self.path, self.partitions = name, out / name, list(partitions)
        self.staging = out / "_staging" / name.replace("/", ".")

    @abstractmethod
    def exists(self) -> bool:
        """Whether it has rows, or had."""

    @abstractmethod
    def last(self, query: str) -> int | None:
        """The highest batch of *query* that is done."""

    @abstractmethod
    def stage(self, rows: DataFrame, batch: Batch) -> Staged:
        """Writes *rows*; what it returns is for `commit`."""

    @abstractmethod
    def new_place(self, batch: Batch) -> str:
        """`place` of what is to be staged."""

    @abstractmethod
    def folder(self, place: str, hour: Hour | None) -> Location:
        """Where the files of *hour* of it are; None in a table without partitions."""

    @abstractmethod
    def commit(
        self, staged: Staged, batch: Batch, said: Mapping[str, Any] | None = None, replace: Replace = None
    ) -> None:
        """*batch* is done; *said* is kept beside it.

        A Delta table drops the earlier rows of *replace* in the same commit; "all" may change the schema.
        In the parquet layout the caller removes their folders.
        """

    @abstractmethod
    def progress(self) -> Iterator[dict[str, Any]]:
        """What was kept of batches that are done: `query`, `batch`, `end`, what was `said`; newest last."""

    @abstractmethod
    def read(self, session: SparkSession, columns: Iterable[Column]) -> DataFrame: ...

    @abstractmethod
    def files(self) -> list[Location]:
        """What `read` reads: one Parquet file each, in folders that tell date and hour."""

    @abstractmethod
    def hours(self) -> dict[Hour, frozenset[str]]:
        """Of each hour the batches or files that make it; of a table by date and hour."""

    @abstractmethod
    def done(self) -> dict[str, int]:
        """Of each query that wrote here, by the first 8 of its id, the last batch done; -1: none."""

    @abstractmethod
    def tidy(self, done: Mapping[str, int], beyond: str = "false") -> None:
        """Removes what queries left that will not go on: batches behind what *done* says.

        *beyond* is true, in SQL, for the rows of such batches: for a layout that does not tell them by names.
        """

    @property
    def incoming(self) -> Location:
        """Where files wait to be adopted; on the table's own file system, and out of readers' sight."""
        return self.staging / "incoming"

    def needs_repair(self) -> bool:
        """Return True if an earlier version left something that `repair` corrects."""
        return False

    def repair(self) -> None:
        """Correct what `needs_repair` finds. The caller is the table's writer and excludes compaction."""
        return

    def end_of(self, batch: Batch) -> dict[str, Any] | None:
        """Return the offsets that were committed with *batch*, if the table still has them."""
        commits = (kept for kept in self._newest_first() if (kept["query"], kept["batch"]) == batch[:2])
        return next((kept["end"] for kept in commits), None)

    def _newest_first(self) -> Iterator[dict[str, Any]]:
        return reversed(list(self.progress()))

    def is_done(self, batch: Batch) -> bool:
        last = self.last(batch.query)
        return last is not None and last >= batch.number

    def write(self, rows: DataFrame, batch: Batch) -> None:
        """Both steps, unless the batch is done."""
        if not self.is_done(batch):
            self.commit(self.stage(rows, batch), batch)

    def adopt(self, files: Mapping[Hour, Sequence[str]], batch: Batch, schema: str) -> Staged:
        """Instead of `stage`: *files* of each hour were written into `incoming`, synced, by others.

        *schema*: of the rows, as Spark has it, JSON. All else in `incoming` is of failed tasks, and goes.
        """
        paths = {hour: [self.incoming / name for name in names] for hour, names in files.items()}
        staged = self.move_in(paths, batch, schema)
        for file in self.incoming.iterdir():
            file.unlink(missing_ok=True)
        return staged

    def move_in(self, files: Mapping[Hour | None, Sequence[Location]], batch: Batch, schema: str) -> Staged:
        """Stage finished Parquet files from anywhere in the same storage."""
        staged = Staged(self.new_place(batch), schema)
        for hour, paths in files.items():
            folder = self.folder(staged.place, hour)
            if isinstance(folder, S3Path):  # always Delta, whose readers see only committed files
                for path in paths:
                    move(path, folder / path.name)
                    crash_point("after one is moved")
                continue
            stage = self.staging / f"batch={batch.query[:8]}"
            for left in (stage, hidden(folder), folder):  # by a try that was killed
                shutil.rmtree(left, ignore_errors=True)
            stage.mkdir(parents=True)
            for path in paths:
                move(path, stage / path.name)
                crash_point("after one is moved")
            folder.parent.mkdir(parents=True, exist_ok=True)
            stage.rename(folder)
            depth = len(folder.relative_to(self.path).parts)
            for each in (folder, *folder.parents[:depth]):
                sync(each)
        return staged


class ParquetTable(Table):
    layout = "parquet"

    @property
    def _progress(self) -> Path:
        return self.path / "_progress"

    def exists(self) -> bool:
        return any(self.path.glob("_progress/*.json")) or any(self.folders())

    def last(self, query: str) -> int | None:
        done = (int(path.stem[9:]) for path in self._progress.glob(f"{query[:8]}-*.json"))
        return max(done, default=None)

    def stage(self, rows: DataFrame, batch: Batch) -> Staged:
        folders = [*self.partitions, "batch"]
        named = rows.withColumn("batch", F.lit(batch.name))
        writer = named.write.mode("overwrite").option("partitionOverwriteMode", "dynamic")
        writer.partitionBy(*folders).parquet(hadoop_path(self.path))
        return Staged(batch.name, rows.schema.json())

    def new_place(self, batch: Batch) -> str:
        return batch.name

    def folder(self, place: str, hour: Hour | None) -> Location:
        return self.path / hour_folder(hour) / f"batch={place}"

    def commit(
        self, staged: Staged, batch: Batch, said: Mapping[str, Any] | None = None, replace: Replace = None
    ) -> None:
        self._progress.mkdir(parents=True, exist_ok=True)
        write_whole(self._progress / f"{staged.place}.json", kept_of(batch, said))
        sync(self._progress)
        (self._progress / f"{batch.query[:8]}-{batch.number - KEPT}.json").unlink(missing_ok=True)

    def progress(self) -> Iterator[dict[str, Any]]:
        found = []
        for path in self._progress.glob("*.json"):
            with suppress(FileNotFoundError):  # a job that is at work keeps the newest only
                found.append(json.loads(path.read_text()))
        return iter(in_log_order(found))

    def read(self, session: SparkSession, columns: Iterable[Column]) -> DataFrame:
        schema = f"{ddl(columns)}, batch string"
        settle(self.path)
        if not any(self.folders()):
            return session.createDataFrame([], schema)
        return session.read.schema(schema).parquet(hadoop_path(self.path))

    def files(self) -> list[Location]:
        settle(self.path)
        return [file for folder in self.folders() for file in folder.glob("part-*")]

    def hours(self) -> dict[Hour, frozenset[str]]:
        settle(self.path)
        return by_hour((hour_in(folder), folder.name.removeprefix("batch=")) for folder in self.folders())

    def done(self) -> dict[str, int]:
        found = [BATCH_FOLDER.fullmatch(folder.name) for folder in self.folders()]
        queries = {each[1] for each in found if each}
        queries |= {path.stem[:8] for path in self._progress.glob("*.json")}
        last = {query: self.last(query) for query in queries}
        return {query: -1 if batch is None else batch for query, batch in last.items()}

    def tidy(self, done: Mapping[str, int], beyond: str = "false") -> None:
        for folder in list(self.folders()):
            found = BATCH_FOLDER.fullmatch(folder.name)
            if found and found[1] in done and int(found[2]) > done[found[1]]:
                shutil.rmtree(folder)

    def folders(self) -> Iterator[Location]:
        """Of all batches, done or not."""
        depth = "/".join(f"{name}=*" for name in [*self.partitions, "batch"])
        return self.path.glob(depth)


class DeltaLakeTable(Table):
    layout = "delta"

    def __init__(self, out: Location, name: str, partitions: Iterable[str] = PARTITIONS) -> None:
        super().__init__(out, name, partitions)
        self._opened: DeltaTable | None = None
        self._options = out.settings.delta_options() if isinstance(out, S3Path) else None
        self._history: list[dict[str, Any]] = []  # what `progress` has read, up to _history_version
        self._history_version = -1

    def exists(self) -> bool:
        if self._opened is not None and (isinstance(self.path, S3Path) or self._commit_file().exists()):
            return True  # saves listing the whole log
        return any((self.path / "_delta_log").glob("*.json"))

    def _commit_file(self) -> Location:
        return self.path / "_delta_log" / f"{self._opened.version():020}.json"

    def table(self) -> DeltaTable | None:
        """As it is now; None before the first commit."""
        if not self.exists():
            self._opened = None
            return None
        if self._opened is None:
            self._opened = delta_lake().DeltaTable(str(self.path), storage_options=self._options)
        else:
            self._opened.update_incremental()
        return self._opened

    def last(self, query: str) -> int | None:
        table = self.table()
        return None if table is None else table.transaction_version(query)

    def stage(self, rows: DataFrame, batch: Batch) -> Staged:
        folder = self.new_place(batch)
        rows.write.mode("error").partitionBy(*self.partitions).parquet(hadoop_path(self.path / folder))
        return Staged(folder, rows.schema.json())

    def new_place(self, batch: Batch) -> str:
        """Never a folder that was used before: a table may point to what is in it."""
        return f"data/{batch.name}-{uuid.uuid4()}"

    def folder(self, place: str, hour: Hour | None) -> Location:
        return self.path / place / hour_folder(hour)

    def commit(
        self, staged: Staged, batch: Batch, said: Mapping[str, Any] | None = None, replace: Replace = None
    ) -> None:
        deltalake = delta_lake()
        from deltalake.transaction import CommitProperties, Transaction

        schema = deltalake.Schema.from_json(nullable(staged.schema))
        table = self.table() or deltalake.DeltaTable.create(
            str(self.path), schema, mode="ignore", partition_by=self.partitions, storage_options=self._options
        )
        # deltalake rejects the same transaction from a writer that commits after this check.
        if isinstance(self.path, S3Path) and not replace:
            last = table.transaction_version(batch.query)
            if last is not None and last >= batch.number:
                raise Refused(f"another job has committed batch {batch.number} to {self.path}")
        filters = None
        if isinstance(replace, tuple):
            filters = [("date", "=", replace[0]), ("hour", "=", str(replace[1]))]
        self._save(kept_of(batch, said))
        table.create_write_transaction(
            [self._added(file) for file in sorted((self.path / staged.place).rglob("part-*.parquet"))],
            "overwrite" if replace else "append",
            schema,
            self.partitions,
            filters,
            commit_properties=CommitProperties(
                custom_metadata={"batch": kept_of(batch, said)},
                app_transactions=[Transaction(batch.query, batch.number)],
            ),
        )

    def progress(self) -> Iterator[dict[str, Any]]:
        table = self.table()
        version = table.version() if table else -1
        if version < self._history_version:  # the table was deleted
            self._history = []
            self._history_version = -1
        new = list(islice(self._read_commits(version, self._history_version), KEPT_COMMITS))
        self._history = [*self._history, *reversed(new)][-KEPT_COMMITS:]
        self._history_version = version
        return iter(self._history or self._saved())

    def _newest_first(self) -> Iterator[dict[str, Any]]:
        table = self.table()
        yield from self._read_commits(table.version() if table else -1, -1)
        yield from reversed(self._saved())

    @property
    def _is_followed(self) -> bool:
        """Whether jobs continue from the progress of this table."""
        return self.name.startswith("bronze/") or self.name == "silver/points"

    def _save(self, text: str) -> None:
        """Copy a batch's progress before its commit. Two files alternate, so the last committed one stays."""
        if self._is_followed:
            kept = json.loads(text)
            folder = self.path / "_batches"
            folder.mkdir(exist_ok=True)
            write_whole(folder / f"{kept['query'][:8]}-{kept['batch'] % 2}.json", text)
            sync(folder)

    def _saved(self) -> list[dict[str, Any]]:
        """Return the copies of those batches that were committed."""
        found = [json.loads(file.read_bytes()) for file in self.path.glob("_batches/*.json")]
        return in_log_order(kept for kept in found if self.is_done(Batch(kept["query"], kept["batch"])))

    def _unsaved(self) -> dict[str, Any] | None:
        is_missing = self._is_followed and not any(self.path.glob("_batches/*.json"))
        return next(self._newest_first(), None) if is_missing else None

    def needs_repair(self) -> bool:
        table = self.table()
        return table is not None and bool(self._unsaved() or files_without_null_counts(table))

    def repair(self) -> None:
        """Save the progress, and add files again with new statistics: the latest action for a path counts."""
        if kept := self._unsaved():
            self._save(json.dumps(kept))
        table = self.table()
        if table is not None and (paths := files_without_null_counts(table)):
            actions = [self._added(self.path / unquote(path), changes_data=False) for path in paths]
            table.create_write_transaction(actions, "append", table.schema(), self.partitions)

    def _read_commits(self, newest: int, after: int) -> Iterator[dict[str, Any]]:
        """Yield the batches in a range of versions, newest first. `history()` cannot select a range."""
        for version in range(newest, after, -1):
            try:
                actions = (self.path / "_delta_log" / f"{version:020}.json").read_bytes()
            except FileNotFoundError:  # Delta removes commits after 30 days
                return
            for line in actions.splitlines():
                if b'"commitInfo"' in line and (kept := json.loads(line).get("commitInfo", {}).get("batch")):
                    yield json.loads(kept)

    def read(self, session: SparkSession, columns: Iterable[Column]) -> DataFrame:
        """Partition columns come from the paths: files of several folders have no base for Spark."""
        files = self.files()
        if not files:
            return session.createDataFrame([], ddl(columns))
        return read_files(session, files, list(columns), self.partitions)

    def files(self) -> list[Location]:
        table = self.table()
        base = self.path if isinstance(self.path, S3Path) else self.path.resolve()
        root = f"{base}/"
        uris = table.file_uris() if table else []
        # deltalake 1.6 percent-encodes the folder of the table; 1.7 does not.
        return [base / (uri if uri.startswith(root) else unquote(uri)).removeprefix(root) for uri in uris]

    def hours(self) -> dict[Hour, frozenset[str]]:
        return by_hour((hour_in(file), file.name) for file in self.files())

    def done(self) -> dict[str, int]:
        queries = {each["query"] for each in self.progress()}
        return {query[:8]: self.last(query) or 0 for query in queries}

    def tidy(self, done: Mapping[str, int], beyond: str = "false") -> None:
        """Files that no commit took, or that compaction replaced, go once they are older than a week."""
        if table := self.table():
            if beyond != "false":
                table.delete(beyond)
            # A full vacuum would delete the files of tables nested in this one.
            table.vacuum(dry_run=False, full=not any(self.path.glob("schema=*")))

    def _added(self, file: Location, changes_data: bool = True) -> Any:
        from deltalake.transaction import AddAction

        parts = [part.partition("=") for part in file.relative_to(self.path).parts[:-1]]
        values = {name: value for name, sign, value in parts if sign and name in self.partitions}
        stat = file.stat()
        return AddAction(
            str(file.relative_to(self.path)),
            stat.st_size,
            {
                name: None if value == "__HIVE_DEFAULT_PARTITION__" else value
                for name, value in values.items()
            },
            stat.st_mtime_ns // 1_000_000,
            changes_data,
            statistics(file),
        )


def read_files(
    session: SparkSession, files: Iterable[Location], columns: Sequence[Column], partitions: Iterable[str]
) -> DataFrame:
    """*columns* of Parquet files in any folders; those of *partitions* are in the names of the folders."""
    files = list(files)
    if files and isinstance(files[0], S3Path):
        from spark.arrow_reader import read_parquet

        return read_parquet(session, files, ddl(columns), list(partitions))
    inside = ddl(column for column in columns if column.name not in partitions)
    found = (
        session.read.schema(inside).option("recursiveFileLookup", "true").parquet(*map(hadoop_path, files))
    )
    for column in columns:
        if column.name in partitions:
            value = F.regexp_extract(F.col("_metadata.file_path"), rf"/{column.name}=([^/]*)/", 1)
            found = found.withColumn(column.name, value.cast(column.type))
    return found.select(*[column.name for column in columns])


def delta_lake() -> Any:
    try:
        import deltalake
    except ImportError as error:
        raise Refused("--table delta needs deltalake: pip install deltalake") from error
    return deltalake


def kept_of(batch: Batch, said: Mapping[str, Any] | None) -> str:
    return json.dumps({"query": batch.query, "batch": batch.number, "end": batch.end, **(said or {})})


def in_log_order(progress: Iterable[dict[str, Any]]) -> list[dict[str, Any]]:
    """Sort batches by number, and their queries by how far they came. Copying a table changes file times."""
    batches = sorted(progress, key=lambda kept: kept["batch"])
    reach = {}
    for kept in batches:
        places = [place for place in kept["end"].values() if isinstance(place, dict)]
        reach[kept["query"]] = (len(places), *(sum(place[key] for place in places) for key in "eo"))
    return sorted(batches, key=lambda kept: (reach[kept["query"]], kept["query"]))


def by_hour(found: Iterable[tuple[Hour, str]]) -> dict[Hour, frozenset[str]]:
    hours: dict[Hour, set[str]] = {}
    for hour, name in found:
        hours.setdefault(hour, set()).add(name)
    return {hour: frozenset(names) for hour, names in hours.items()}


def hour_folder(hour: Hour | None) -> str:
    return f"date={hour[0]}/hour={hour[1]}" if hour else ""


def hour_in(path: Location) -> Hour:
    """Date and hour of a path with `date=` and `hour=` in it."""
    parts = dict(part.split("=", 1) for part in path.parts if "=" in part)
    return parts["date"], int(parts["hour"])


def schema_json(columns: Iterable[Column]) -> str:
    """Return the Spark schema of log columns as JSON, without a session."""
    return from_arrow_schema(arrow_schema(columns)).json()


def nullable(schema: str) -> str:
    """Columns of a Delta table may be null, or its next writer must prove that none is."""
    fields = StructType.fromJson(json.loads(schema)).fields
    return StructType([type(field)(field.name, field.dataType, True) for field in fields]).json()


TABLES = {kind.layout: kind for kind in (ParquetTable, DeltaLakeTable)}


def open_table(
    out: Location | str, name: str, layout: str | None = None, partitions: Iterable[str] = PARTITIONS
) -> Table:
    """The table OUT/<name>. Without *layout*: the one that it has, or parquet. Raises Refused."""
    if isinstance(out, str):
        out = locate(out)
    if isinstance(out, S3Path):
        if layout == "parquet":
            raise Refused(f"--table parquet renames folders, which S3 cannot do: use --table delta for {out}")
        delta_lake()
        return DeltaLakeTable(out, name, partitions)
    there = next((kind.layout for kind in TABLES.values() if kind(out, name, partitions).exists()), None)
    if layout and there and layout != there:
        raise Refused(
            f"{out / name} is a {there} table, --table {layout} asks for another: choose a new --out"
        )
    return TABLES[layout or there or "parquet"](out, name, partitions)


def bronze(session: SparkSession, out: Location | str, kind: str) -> DataFrame:
    """All of bronze/<kind>; no rows where nothing was ingested yet."""
    return open_table(out, f"bronze/{kind}").read(session, bronze_columns(kind))


def quarantine_lines(session: SparkSession, out: Location | str) -> DataFrame:
    return open_table(out, "quarantine/lines").read(session, QUARANTINE_LINES)


def log_gaps(session: SparkSession, out: Location | str) -> DataFrame:
    return open_table(out, "log_gaps", partitions=()).read(session, LOG_GAPS)
