"""What the pipeline needs from a table, whatever its format.

Every write is atomic, or is finished by the next job. Jobs make a repeated batch harmless by comparing the
identities of its rows with the stored ones, so a format needs no record of batches.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Collection, Sequence
from typing import NamedTuple

from pyspark.sql import Column, DataFrame, SparkSession
from pyspark.sql import functions as F
from pyspark.sql.types import ArrayType, DataType, MapType, StructField, StructType

from spark.errors import Refused
from spark.schema import PARTITIONS, quoted

IDENTITY = ["node", "epoch", "offset"]
MARK_PROPERTY = "pybroker.table"
TARGET_FILE_BYTES = 128 << 20
# Metadata of the columns that a format fills in when a writer leaves them out.
COMPUTED = ("delta.generationExpression", "delta.identity.start", "CURRENT_DEFAULT")

_schemas: dict[str, StructType] = {}


class AppendOnly(Refused):
    """A table does not allow the change that a job needs."""


class Definition(NamedTuple):
    name: str  # such as bronze/messages
    columns: str  # in DDL, including the partition columns
    partitions: Sequence[str] = PARTITIONS
    order: str | None = None  # a time column, in which the rows of a `merge` lie close together


class Partition(NamedTuple):
    files: int
    size: int  # bytes
    digest: str  # changes when the rows change

    @property
    def wanted_files(self) -> int:
        return max(1, round(self.size / TARGET_FILE_BYTES))


class Table(ABC):
    """Partitions are named by the keys of `spark.hours`. Writers create the table if necessary."""

    format: str
    can_add_fields = True  # without rewriting the stored rows

    def __init__(self, session: SparkSession, definition: Definition) -> None:
        self.session = session
        self.definition = definition
        self.name = definition.name

    @abstractmethod
    def exists(self) -> bool: ...

    @abstractmethod
    def create(self) -> None:
        """Create the table, unless it exists."""

    @abstractmethod
    def schema(self) -> StructType:
        """Return the stored columns, including those that users have added, or else the defined ones."""

    @abstractmethod
    def partitions(self, since: str | None = None, until: str | None = None) -> dict[str, Partition]:
        """Return the partitions that have files and overlap the period."""

    @abstractmethod
    def find(self, keys: Collection[str] | None = None) -> DataFrame | None:
        """Return the rows of these partitions or of all, or None if there are known to be none."""

    @abstractmethod
    def append(self, rows: DataFrame, label: str) -> None:
        """Add *rows*. *label* names the batch."""

    @abstractmethod
    def overwrite(self, keys: Collection[str], rows: DataFrame | None) -> None:
        """Replace these partitions by *rows*, which may be read from them."""

    @abstractmethod
    def add_fields(self, column: StructField) -> None:
        """Give a struct column the further fields of *column*."""

    @abstractmethod
    def replace(self, rows: DataFrame) -> None:
        """Replace all rows, and the schema."""

    @abstractmethod
    def compact(self, key: str, partition: Partition) -> None: ...

    @abstractmethod
    def is_marked(self) -> bool: ...

    @abstractmethod
    def mark(self) -> None:
        """Mark a table of an earlier release as the pipeline's. Writers mark new tables."""

    def identifying_columns(self) -> Collection[str] | None:
        """Return the stored columns that show whose table this is, or None if nothing needs to be shown."""
        return self.schema().names if self.exists() else None

    def vacuum(self) -> None:
        """Delete the replaced files that the table's retention no longer covers."""
        return

    def is_append_only(self) -> bool:
        return False

    def check_rewritable(self, purpose: str) -> None:
        if self.is_append_only():
            raise AppendOnly(f"cannot {purpose}: {self.name} has delta.appendOnly set")

    def read(self, keys: Collection[str] | None = None) -> DataFrame:
        rows = self.find(keys)
        return empty(self.session, self.schema()) if rows is None else rows

    def find_whole(self, keys: Collection[str] | None = None) -> DataFrame | None:
        """Like `find`, for rows that will be written back: no stored column may be left out."""
        return self.find(keys)

    def append_missing(
        self, rows: DataFrame, keys: Collection[str], label: str, identity: Sequence[str] = IDENTITY
    ) -> None:
        """Append those of *rows* that the partitions *keys* do not have yet."""
        if (stored := self.find(keys)) is not None:
            rows = rows.join(stored.select(*identity), list(identity), "left_anti")
        self.append(rows, label)

    def merge(self, keys: Collection[str], rows: DataFrame, identity: Sequence[str]) -> None:
        """Put *rows* into the partitions *keys*, in the place of any stored rows of the same *identity*."""
        self.overwrite(keys, self._merged(self.find(keys), rows, identity))

    def add_defined_columns(self) -> None:
        """Give a table of an earlier release the columns that its definition has gained."""
        stored = self.schema().names
        defined = struct_type(self.session, self.definition.columns)
        if missing := [field for field in defined if field.name not in stored]:
            self._add_columns(missing)

    @abstractmethod
    def _add_columns(self, columns: list[StructField]) -> None: ...

    def _merged(self, stored: DataFrame | None, rows: DataFrame, identity: Sequence[str]) -> DataFrame:
        if stored is not None:
            kept = stored.join(rows.select(*identity).hint("broadcast"), list(identity), "left_anti")
            rows = kept.unionByName(rows, allowMissingColumns=True)
        partitions = self.definition.partitions
        return rows.repartition(*partitions) if partitions else rows.repartition(1)

    def _layout_clause(self, schema: StructType) -> str:
        """Return the columns, the format and the partitions, as CREATE TABLE takes them."""
        clause = f"({', '.join(map(column_ddl, schema))}) USING {self.format}"
        partitions = ", ".join(self.definition.partitions)
        return f"{clause} PARTITIONED BY ({partitions})" if partitions else clause

    def _conformed(self, rows: DataFrame, keeps_others: bool = False) -> DataFrame:
        """Return *rows* with the table's columns and types. Columns that users have added are null."""
        present = {field.name: field.dataType for field in rows.schema}
        fields = [
            field
            for field in self.schema()
            if field.name in present or not any(key in field.metadata for key in COMPUTED)
        ]
        if keeps_others:
            names = {field.name for field in fields}
            fields += [field for field in rows.schema if field.name not in names]
        if list(present.items()) == [(field.name, field.dataType) for field in fields]:
            return rows

        def column(field: StructField) -> Column | str:
            if present.get(field.name) == field.dataType:
                return quoted(field.name)
            value = F.col(quoted(field.name)) if field.name in present else F.lit(None)
            return value.cast(field.dataType).alias(field.name)

        return rows.select(*map(column, fields))


def literal(text: str) -> str:
    return "'" + text.replace("\\", "\\\\").replace("'", "\\'") + "'"


def type_ddl(kind: DataType) -> str:
    """Unlike `simpleString`, this quotes the names of fields."""
    if isinstance(kind, StructType):
        return f"STRUCT<{', '.join(map(column_ddl, kind))}>"
    if isinstance(kind, ArrayType):
        return f"ARRAY<{type_ddl(kind.elementType)}>"
    if isinstance(kind, MapType):
        return f"MAP<{type_ddl(kind.keyType)}, {type_ddl(kind.valueType)}>"
    return kind.simpleString()


def column_ddl(field: StructField) -> str:
    comment = f" COMMENT {literal(field.metadata['comment'])}" if "comment" in field.metadata else ""
    return f"{quoted(field.name)} {type_ddl(field.dataType)}{comment}"


def struct_type(session: SparkSession, columns: str) -> StructType:
    """Parse columns in DDL. `StructType.fromDDL` needs Spark 4."""
    if columns not in _schemas:
        parsed = session.range(0).select(F.lit(None).cast(f"STRUCT<{columns}>")).schema[0].dataType
        assert isinstance(parsed, StructType)
        _schemas[columns] = parsed
    return _schemas[columns]


def empty(session: SparkSession, schema: StructType) -> DataFrame:
    """Unlike `createDataFrame`, this starts no Python worker, and the optimizer knows that it has no rows."""
    return session.range(0).select(F.lit(None).cast(schema).alias("row")).select("row.*").limit(0)
