"""All tables of one pipeline: folders below OUT, or the tables of one database in a catalog."""

from __future__ import annotations

import hashlib
import re
import stat
import threading
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from pathlib import Path
from urllib.parse import unquote, urlsplit

from pyspark.sql import SparkSession

from spark.errors import Foreign, Refused
from spark.hadoop import HadoopPath
from spark.s3 import S3Path
from spark.schema import KINDS, quoted
from spark.storage import (
    FOLDER_MODE,
    MARK_FILE,
    Location,
    exclusive,
    hadoop_path,
    is_marked,
    list_names,
    locate,
)
from spark.tables.base import Definition, Table, literal
from spark.tables.delta_rs import DeltaRsTable
from spark.tables.native import DeltaTable, IcebergTable
from spark.tables.ownership import check_columns, check_table, check_vacant, foreign
from spark.tables.parquet import ParquetTable, RegisteredParquetTable
from spark.tables.staging import Staging

FORMATS = ("parquet", "delta", "iceberg")
NAME_PART = r"\w+|`[^`]+`"
SESSION_CATALOG = "spark_catalog"
# Ingest needs only the second lock, so it never waits for decoding or a report. Take them in this order.
DERIVED, BRONZE = "derived", "bronze"


class Lake:
    """*root* holds the jobs' progress and, unless a catalog manages them, the tables."""

    def __init__(self, session: SparkSession, root: Location, format: str | None) -> None:
        if format not in (None, *FORMATS):
            raise Refused(f"invalid table format {format!r}: expected {', '.join(FORMATS)}")
        self.session = session
        self.root = root
        self.format = format
        self._tables: dict[str, Table] = {}
        self._threads = threading.local()

    @property
    def _held(self) -> list[str]:
        """The locks of this thread. Each streaming query runs its batches in a thread of its own."""
        held: list[str] = vars(self._threads).setdefault("held", [])
        return held

    def table(self, definition: Definition, like: Table | None = None) -> Table:
        """Return a table, or raise Foreign if other data has its place.

        A new table gets the format of *like* if that exists, or else the chosen one.
        """
        name = definition.name
        table = self._tables.get(name)
        if table is None:
            stored = self._stored_format(name)
            table = self._open(definition, stored or self._new_format(name, like), bool(stored))
            if stored:  # until then, another job may create it in another format
                # Bronze may be restored or copied alone. Ingest compares it with the checkpoint.
                self._check_stored(table, name.startswith("bronze/") or self.predates_marks())
                self._tables[name] = table
            else:
                try:
                    self._check_new(table)
                except Foreign:
                    if self._stored_format(name) is None:
                        raise
                    return self.table(definition)  # another job has just created it
        table.definition = definition
        return table

    def forget_tables(self) -> None:
        """Check each table again at its next use, because a user may have removed or replaced it."""
        self._tables.clear()

    def predates_marks(self) -> bool:
        """Return True if an earlier release has worked here, and its tables may still be unmarked."""
        return not is_marked(self.root) and any(
            {"progress", "first.json"} & {*list_names(self.root / "_checkpoints" / f"ingest-{kind}")}
            or (self.root / "silver" / "_format").exists()
            or self._stored_format(f"bronze/{kind}")
            for kind in KINDS
        )

    def check_format(self, table: Table) -> None:
        if self.format not in (None, table.format):
            raise Refused(
                f"{table.name} in {self} is a {table.format} table, but {self.format} was asked for: "
                "choose another place for new tables"
            )

    def job(self, name: str) -> AbstractContextManager[None]:
        """Raise Refused if the same job is already running."""
        checkpoint = self.root / "_checkpoints" / name
        return exclusive(checkpoint.parent / f"{name}.lock", f"another job is at work on {checkpoint}")

    @contextmanager
    def locked(self, *names: str) -> Iterator[None]:
        """Wait for the locks, and finish the write that a killed holder has left.

        BRONZE is for appending to the tables of ingest. DERIVED is for reading them and writing the others.
        Rewriting a table of ingest takes both.
        """
        with ExitStack() as stack:
            for name in (each for each in (DERIVED, BRONZE) if each in names and each not in self._held):
                stack.enter_context(exclusive(self.root / "_checkpoints" / f"{name}.lock"))
                self._held.append(name)
                stack.callback(self._held.pop)
                Staging(self.root, name).recover()
            yield

    def staging(self) -> Staging:
        return Staging(self.root, DERIVED if DERIVED in self._held else BRONZE)

    def _new_format(self, name: str, like: Table | None) -> str:
        return like.format if like is not None and like.exists() else self.format or self._default_format()

    def _default_format(self) -> str:
        raise NotImplementedError

    def _stored_format(self, name: str) -> str | None:
        raise NotImplementedError

    def _open(self, definition: Definition, format: str, exists: bool) -> Table:
        raise NotImplementedError

    def _check_new(self, table: Table) -> None:
        raise NotImplementedError

    def _check_stored(self, table: Table, may_be_unmarked: bool) -> None:
        raise NotImplementedError


class FolderLake(Lake):
    def __init__(self, session: SparkSession, root: Location, format: str | None) -> None:
        # Platforms such as EMR and Databricks have a file system for s3://, with credentials of its own.
        if isinstance(root, S3Path) and not root.settings.endpoint:
            needs_delta_rs = format in (None, "delta") and not has_delta(session)
            if not needs_delta_rs and HadoopPath(str(root)).is_supported():
                root = HadoopPath(str(root))
        super().__init__(session, root, format)

    def __str__(self) -> str:
        return str(self.root)

    def _default_format(self) -> str:
        return "delta" if str(self.root).startswith("s3:") else "parquet"

    def _new_format(self, name: str, like: Table | None) -> str:
        return "parquet" if name.startswith("gold/") else super()._new_format(name, like)

    def _stored_format(self, name: str) -> str | None:
        return format_of_folder(self.root / name)

    def _open(self, definition: Definition, format: str, exists: bool) -> Table:
        path = self.root / definition.name
        if format == "parquet":
            return ParquetTable(self.session, definition, path, self.staging)
        if format == "iceberg":
            catalog = self._iceberg_catalog()
            identifier = ".".join([catalog, *map(quoted, definition.name.split("/"))])
            return IcebergTable(self.session, definition, identifier, exists, catalog)
        if has_delta(self.session) and not isinstance(path, S3Path):
            return DeltaTable(self.session, definition, f"delta.{quoted(hadoop_path(path))}", exists)
        return DeltaRsTable(self.session, definition, path, self.staging)

    def _check_new(self, table: Table) -> None:
        check_vacant(self.root / table.name)

    def _check_stored(self, table: Table, may_be_unmarked: bool) -> None:
        check_table(table, self.root / table.name, may_be_unmarked)

    def _iceberg_catalog(self) -> str:
        """Give the session a catalog whose tables are the folders below the root."""
        name = f"pybroker_{hashlib.sha256(str(self.root).encode()).hexdigest()[:12]}"
        if self.session.conf.get(f"spark.sql.catalog.{name}", None) is None:
            settings = {".type": "hadoop", ".warehouse": hadoop_path(self.root), ".cache-enabled": "false"}
            for key, value in (settings | {"": "org.apache.iceberg.spark.SparkCatalog"}).items():
                self.session.conf.set(f"spark.sql.catalog.{name}{key}", value)
            try:
                self.session.sql(f"SHOW NAMESPACES IN {name}")
            except Exception as error:
                if "org.apache.iceberg.spark.SparkCatalog" in str(error):
                    self.session.conf.unset(f"spark.sql.catalog.{name}")
                    raise Refused(
                        "Iceberg tables need iceberg-spark-runtime among the session's jars"
                    ) from None
        return name


class CatalogLake(Lake):
    """`bronze/messages` is `<database>.bronze_messages`. *root* defaults to the database's folder."""

    def __init__(
        self, session: SparkSession, database: str, root: Location | None, format: str | None
    ) -> None:
        if not re.fullmatch(rf"(?:{NAME_PART})(?:\.(?:{NAME_PART}))*", database):
            raise Refused(f"invalid database {database!r}: expected a name such as iot or catalog.iot")
        self.database = database
        self._entries: dict[str, dict[str, str]] = {}  # as `_stored_format` last saw them
        if is_new := not session.catalog.databaseExists(database):
            session.sql(f"CREATE DATABASE IF NOT EXISTS {database}")
        details = {row[0]: row[1] for row in session.sql(f"DESCRIBE DATABASE {database}").collect()}
        self._catalog = details.get("Catalog Name", SESSION_CATALOG)
        if root is None and not details.get("Location"):
            raise Refused(f"the database {database} has no folder of its own: give `out` for the checkpoints")
        if is_new and details.get("Location", "").startswith("file:"):
            _restrict_new_folder(_locate_folder(details["Location"]))
        super().__init__(session, root or _locate_folder(details["Location"]), format)

    def __str__(self) -> str:
        return self.database

    def _default_format(self) -> str:
        if "iceberg" in (self.session.conf.get(f"spark.sql.catalog.{self._catalog}", None) or ""):
            return "iceberg"
        return "delta" if has_delta(self.session) else "parquet"

    def _identifier(self, name: str) -> str:
        return f"{self.database}.{_flat(name)}"

    def _describe(self, name: str) -> dict[str, str]:
        """Return the catalog's entry, which is empty if it has no such table."""
        identifier = self._identifier(name)
        if not self.session.catalog.tableExists(identifier):
            return {}
        return {row[0]: row[1] for row in self.session.sql(f"DESCRIBE EXTENDED {identifier}").collect()}

    def _stored_format(self, name: str) -> str | None:
        self._entries[name] = entry = self._describe(name)
        if entry:
            return entry.get("Provider", "unknown").lower()
        # The default catalog of a session forgets its tables when the session ends.
        format = format_of_folder(self.root / _flat(name)) if self._catalog == SESSION_CATALOG else None
        return None if format == "iceberg" else format  # dropping an Iceberg table may leave its files

    def _check_new(self, table: Table) -> None:
        if table.format == "parquet" or (table.format, self._catalog) == ("delta", SESSION_CATALOG):
            check_vacant(self.root / _flat(table.name))
            table.schema()  # registers an empty Parquet table

    def _check_stored(self, table: Table, may_be_unmarked: bool) -> None:
        """Also register the table, if the catalog has forgotten it."""
        identifier = self._identifier(table.name)
        folder = self.root / _flat(table.name)
        entry = self._entries[table.name]
        if isinstance(table, RegisteredParquetTable):
            if entry:
                if entry.get("Type") != "EXTERNAL" or not _is_at(entry.get("Location", ""), folder):
                    raise foreign(identifier, f"it is not an external table in {folder}")
                check_columns(table, identifier, entry.keys(), is_marked=True)
            check_table(table, folder, may_be_unmarked)
            table.schema()
        elif entry:
            check_table(table, identifier, may_be_unmarked)
        else:
            path = hadoop_path(folder)
            unlisted = DeltaTable(self.session, table.definition, f"delta.{quoted(path)}", True)
            check_table(unlisted, folder, may_be_unmarked)
            self.session.sql(f"CREATE TABLE {identifier} USING delta LOCATION {literal(path)}")

    def _open(self, definition: Definition, format: str, exists: bool) -> Table:
        identifier = self._identifier(definition.name)
        if format == "iceberg":
            return IcebergTable(self.session, definition, identifier, exists, quoted(self._catalog))
        if format == "delta":
            if not has_delta(self.session):
                raise Refused("Delta tables in a catalog need a session with Delta's jar and extension")
            return DeltaTable(self.session, definition, identifier, exists)
        if format != "parquet":
            raise foreign(identifier, "it is not a Parquet, Delta or Iceberg table")
        return RegisteredParquetTable(
            self.session, definition, self.root / _flat(definition.name), self.staging, identifier
        )


def open_lake(
    session: SparkSession, out: str | Location | None, database: str | None = None, format: str | None = None
) -> Lake:
    root = None if out is None else locate(out)
    if database is not None:
        return CatalogLake(session, database, root, format)
    if root is None:
        raise Refused("give a folder (`out`) or a database (`database`) for the tables")
    return FolderLake(session, root, format)


def has_delta(session: SparkSession) -> bool:
    keys = ("spark.sql.extensions", "spark.sql.sources.default")  # Databricks sets only the second
    return any("delta" in (session.conf.get(key, None) or "").lower() for key in keys)


def format_of_folder(folder: Location) -> str | None:
    names = list_names(folder)
    if "_delta_log" in names:
        return "delta"
    if "metadata" in names:
        return "iceberg"
    is_parquet = any(name.startswith(("date=", "batch=", "part-", "_progress", MARK_FILE)) for name in names)
    return "parquet" if is_parquet else None


def _flat(name: str) -> str:
    return name.replace("/", "_")


def _is_at(url: str, folder: Location) -> bool:
    """Return True if a catalog's *url* names *folder*. A catalog may escape it, and add the default host."""
    spellings = {url.rstrip("/"), unquote(url).rstrip("/")}
    if isinstance(folder, Path):
        return any(Path(each.removeprefix("file:")).resolve() == folder.resolve() for each in spellings)
    wanted = urlsplit(str(folder))
    return any(
        each.path == wanted.path and wanted.hostname in (None, each.hostname)
        for each in map(urlsplit, spellings)
    )


def _restrict_new_folder(folder: Location) -> None:
    """A folder with contents is not new: the session's default catalog has only forgotten its database."""
    with suppress(OSError):  # the catalog may run as another user, or on another machine
        if isinstance(folder, Path) and not list_names(folder):
            folder.chmod(folder.stat().st_mode & (FOLDER_MODE | stat.S_ISGID))


def _locate_folder(url: str) -> Location:
    """A catalog's folders belong to the session's file systems, whatever their scheme."""
    return HadoopPath(url.rstrip("/")) if url.startswith("s3:") else locate(url)
