"""Delta and Iceberg tables in a session that has the format's jar. The format does all the work."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator

from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F
from pyspark.sql.types import DataType, StructField, StructType

from spark.hours import condition, is_within, key_of
from spark.schema import quoted
from spark.session import crash_point
from spark.status_line import show_table
from spark.tables.base import (
    MARK_PROPERTY,
    Definition,
    Partition,
    Table,
    column_ddl,
    literal,
    struct_type,
    type_ddl,
)
from spark.tables.guest import refresh_in_host

NEEDS_COLUMN_MAPPING = re.compile(r"[ ,;{}()\n\t=]")


class NativeTable(Table):
    """*identifier* is the table's name in SQL."""

    properties = ""

    def __init__(self, session: SparkSession, definition: Definition, identifier: str, exists: bool) -> None:
        super().__init__(session, definition)
        self.identifier = identifier
        self._exists = exists
        self._mark = f"{literal(MARK_PROPERTY)} = {literal(self.name)}"

    def exists(self) -> bool:
        return self._exists

    def create(self) -> None:
        if not self.exists():
            schema = self.schema()
            properties = ", ".join(filter(None, (self._mark, self._properties(schema))))
            self.session.sql(
                f"CREATE TABLE IF NOT EXISTS {self.identifier} {self._layout_clause(schema)}"
                f" TBLPROPERTIES ({properties})"
            )
            self._exists = True

    def schema(self) -> StructType:
        rows = self.find()
        return struct_type(self.session, self.definition.columns) if rows is None else rows.schema

    def is_marked(self) -> bool:
        properties = self.session.sql(f"SHOW TBLPROPERTIES {self.identifier}").collect()
        return any(key == MARK_PROPERTY for key, _ in properties)

    def mark(self) -> None:
        self.session.sql(f"ALTER TABLE {self.identifier} SET TBLPROPERTIES ({self._mark})")

    def partitions(self, since: str | None = None, until: str | None = None) -> dict[str, Partition]:
        if not self.exists():
            return {}
        columns = self.definition.partitions
        files = self._files()
        if columns and since:
            files = files.where(f"date >= '{since[:10]}'")
        if columns and until:
            files = files.where(f"date <= '{until[:10]}'")
        sums = ("count_if(is_data)", "sum(size)", "sum(crc32(path) + rows)")
        found = {}
        for *place, count, size, digest in files.groupBy(*columns).agg(*map(F.expr, sums)).collect():
            if count and is_within(key_of(*place), since, until):
                found[key_of(*place)] = Partition(count, size, str(digest))
        return found

    def find(self, keys: Collection[str] | None = None) -> DataFrame | None:
        if not self.exists():
            return None
        rows = self.session.table(self.identifier)
        return rows if keys is None else rows.where(condition(keys))

    def append(self, rows: DataFrame, label: str) -> None:
        show_table(self.name)
        self.create()
        self._conformed(rows).writeTo(self.identifier).append()
        crash_point("after commit")
        refresh_in_host(self.session, self.identifier)

    def overwrite(self, keys: Collection[str], rows: DataFrame | None) -> None:
        if rows is not None:
            show_table(self.name)
            self.create()
            self._conformed(rows).writeTo(self.identifier).overwrite(F.expr(condition(keys)))
        elif self.exists():
            self.session.sql(f"DELETE FROM {self.identifier} WHERE {condition(keys)}")
        if self._exists:
            refresh_in_host(self.session, self.identifier)

    def add_fields(self, column: StructField) -> None:
        stored = self.schema()[column.name].dataType
        if added := list(_added_fields(quoted(column.name), stored, column.dataType)):
            self._allow(StructType([column]))
            self.session.sql(f"ALTER TABLE {self.identifier} ADD COLUMNS ({', '.join(added)})")
            refresh_in_host(self.session, self.identifier)

    def _add_columns(self, columns: list[StructField]) -> None:
        self.session.sql(f"ALTER TABLE {self.identifier} ADD COLUMNS ({', '.join(map(column_ddl, columns))})")
        refresh_in_host(self.session, self.identifier)

    def _properties(self, schema: StructType) -> str:
        """Return the table properties that *schema* needs, in SQL."""
        return self.properties

    def _allow(self, schema: StructType) -> None:
        if (needed := self._properties(schema)) != self.properties:
            self.session.sql(f"ALTER TABLE {self.identifier} SET TBLPROPERTIES ({needed})")

    def _files(self) -> DataFrame:
        """Return the partition columns, `path`, `size`, `rows` and `is_data` of each file."""
        raise NotImplementedError


class DeltaTable(NativeTable):
    format = "delta"

    def replace(self, rows: DataFrame) -> None:
        self._allow(rows.schema)
        writer = rows.write.format("delta").mode("overwrite").partitionBy(*self.definition.partitions)
        writer = writer.options(overwriteSchema="true", partitionOverwriteMode="static")
        # Delta 3.3 on Spark 3.5.6 cannot overwrite a table by name, and Unity Catalog allows no path.
        is_path = self.identifier.startswith("delta.`")
        [detail] = self.session.sql(f"DESCRIBE DETAIL {self.identifier}").collect()
        if is_path or (detail["name"] or "").startswith("spark_catalog."):
            writer.save(detail["location"])
            if not is_path:  # a path has no entry in a catalog
                self.session.catalog.refreshTable(self.identifier)
        else:
            writer.saveAsTable(self.identifier)
        refresh_in_host(self.session, self.identifier)

    def compact(self, key: str, partition: Partition) -> None:
        self.session.sql(f"OPTIMIZE {self.identifier} WHERE {condition([key])}")

    def vacuum(self) -> None:
        self.session.sql(f"VACUUM {self.identifier}")

    def is_append_only(self) -> bool:
        if not self.exists():
            return False
        properties = self.session.sql(f"SHOW TBLPROPERTIES {self.identifier}").collect()
        return ("delta.appendonly", "true") in {(key.lower(), value.lower()) for key, value in properties}

    def _properties(self, schema: StructType) -> str:
        names = re.findall(r"`((?:[^`]|``)*)`", type_ddl(schema))
        needed = ["'delta.columnMapping.mode' = 'name'"] * any(map(NEEDS_COLUMN_MAPPING.search, names))
        needed += ["'delta.feature.timestampNtz' = 'supported'"] * (" timestamp_ntz" in type_ddl(schema))
        return ", ".join(needed)

    def _files(self) -> DataFrame:
        """Count the rows, because a deletion vector changes neither the name nor the size of a file."""
        columns = self.definition.partitions
        files = self.read().selectExpr(*columns, "_metadata.file_path AS path", "_metadata.file_size AS size")
        return files.groupBy(*files.columns).agg(F.count("*").alias("rows"), F.lit(True).alias("is_data"))


class IcebergTable(NativeTable):
    format = "iceberg"
    properties = "'write.metadata.delete-after-commit.enabled' = 'true'"

    def __init__(
        self, session: SparkSession, definition: Definition, identifier: str, exists: bool, catalog: str
    ) -> None:
        super().__init__(session, definition, identifier, exists)
        self._catalog = catalog

    def exists(self) -> bool:
        """Iceberg's catalogs cache their tables, and would hide what another job has written."""
        if self._exists:
            self.session.catalog.refreshTable(self.identifier)
        return self._exists

    def replace(self, rows: DataFrame) -> None:
        first, *others = map(F.col, self.definition.partitions)
        rows.writeTo(self.identifier).using("iceberg").partitionedBy(first, *others).replace()
        refresh_in_host(self.session, self.identifier)

    def compact(self, key: str, partition: Partition) -> None:
        selection = f"where => {literal(condition([key]))}, options => map('min-input-files', '2')"
        self._call("rewrite_data_files", f", {selection}")

    def vacuum(self) -> None:
        self._call("expire_snapshots")

    def _call(self, procedure: str, arguments: str = "") -> None:
        table = literal(self.identifier)
        self.session.sql(f"CALL {self._catalog}.system.{procedure}(table => {table}{arguments})")

    def _files(self) -> DataFrame:
        return self.session.table(f"{self.identifier}.files").selectExpr(
            *(f"partition.{name}" for name in self.definition.partitions),
            "file_path AS path",
            "file_size_in_bytes AS size",
            "record_count AS rows",
            "content = 0 AS is_data",
        )


def _added_fields(path: str, old: DataType, new: DataType) -> Iterator[str]:
    if isinstance(old, StructType) and isinstance(new, StructType):
        for field in new:
            if field.name in old.names:
                yield from _added_fields(
                    f"{path}.{quoted(field.name)}", old[field.name].dataType, field.dataType
                )
            else:
                yield f"{path}.{column_ddl(field)}"
