"""The tables that decoding writes. docs/reference/decoding-rules.md describes them.

`_schemas/<rule>/<n>.ddl` is the history of the type of a rule's values. pybroker 0.1.0 wrote one table per
type, `silver/<rule>/schema=<n>`. The upgrade merges them into the newest, which stays where it is.
"""

from __future__ import annotations

from functools import reduce

from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F

from spark.progress import Progress
from spark.session import choose_worker_python
from spark.silver.ddl import Type, Versions, write_type
from spark.silver.frame import converted, spark_type, type_of
from spark.silver.values import column_type, only_adds_fields
from spark.storage import Location, list_names, write_durably
from spark.tables.base import Definition, Table
from spark.tables.lake import Lake, open_lake

PLACE = "node string, epoch bigint, offset bigint, received_at timestamp"
HOUR = "date date, hour int"
POINTS_TABLE = Definition(
    "silver/points",
    "received_at timestamp, event_time timestamp, topic string, tags map<string,string>, field string, "
    "number double, text string, rule string, node string, epoch bigint, offset bigint, "
    f"record_checksum bigint, {HOUR}",
)
QUARANTINE_TABLE = Definition(
    "quarantine/payloads",
    f"{PLACE}, topic string, client_id string, rule string, reason string, size int, head binary, {HOUR}",
)
UNMATCHED_TABLE = Definition("quarantine/unmatched", f"{PLACE}, topic string, size int, {HOUR}")
EMPTY_TABLE = Definition("quarantine/empty", f"{PLACE}, topic string, rule string, {HOUR}")
PROGRESS_FOLDER = "silver/_decoded"
FORMAT_FILE = "silver/_format"  # absent from the tables of 0.1.0


def decode_progress(lake: Lake) -> Progress:
    """It lies inside silver, so that removing silver decodes everything again."""
    return Progress(lake.root / PROGRESS_FOLDER)


class Silver:
    """The tables of decoding in one lake. They share the format of silver/points."""

    def __init__(self, lake: Lake) -> None:
        self.lake = lake
        self.progress = decode_progress(lake)
        self.points = lake.table(POINTS_TABLE)
        self.quarantine = lake.table(QUARANTINE_TABLE, like=self.points)
        self.unmatched = lake.table(UNMATCHED_TABLE, like=self.points)
        self.empty = lake.table(EMPTY_TABLE, like=self.points)

    def shared_tables(self) -> list[Table]:
        return [self.points, self.quarantine, self.unmatched, self.empty]

    def all_tables(self) -> list[Table]:
        return [*self.shared_tables(), *self.rule_tables().values()]

    def rule_tables(self) -> dict[str, Table]:
        return {name: self.rule_table(name) for name in list_names(self.lake.root / "_schemas")}

    def versions(self, rule: str) -> Versions:
        return Versions(self.lake.root / "_schemas" / rule)

    def old_versions(self, rule: str) -> list[int]:
        """Return the numbers of the rule's `schema=<n>` folders."""
        names = list_names(self.lake.root / "silver" / rule)
        return sorted(int(name.removeprefix("schema=")) for name in names if name.startswith("schema="))

    def rule_table(self, rule: str, old_version: int | None = None) -> Table:
        """*old_version* chooses among the tables that 0.1.0 wrote."""
        versions = self.versions(rule)
        kind = versions.read(old_version) if old_version else versions.newest()[1]
        folder = old_version or max(self.old_versions(rule), default=None)
        columns = (
            f"{PLACE}, event_time timestamp, topic string, client_id string, tags map<string,string>, "
            f"value {write_type(column_type(kind))}, extra string, {HOUR}"
        )
        name = f"silver/{rule}/schema={folder}" if folder else f"silver/{rule}"
        return self.lake.table(Definition(name, columns), like=self.points)

    def needs_rewrite(self, rule: str, new: Type, is_inferred: bool) -> bool:
        """Return True if the stored rows must be rewritten to give the rule's values the type *new*."""
        table = self.rule_table(rule)
        number, old = self.versions(rule).newest()
        if not number or not table.exists() or write_type(old) == write_type(new):
            return False
        return not (is_inferred and table.can_add_fields and only_adds_fields(old, new))

    def change_type(self, rule: str, new: Type, is_inferred: bool) -> int:
        """Give the rule's table a new type, and return its version. After a crash, call this again."""
        table = self.rule_table(rule)
        versions = self.versions(rule)
        number, old = versions.newest()
        if number and write_type(old) == write_type(new):
            return number
        if table.exists() and repr(type_of(table.schema()["value"].dataType)) != repr(_stored(table, new)):
            if self.needs_rewrite(rule, new, is_inferred):
                table.replace(converted(table.find_whole() or table.read(), old, new, is_inferred))
            else:
                column = table.schema()["value"]
                table.add_fields(type(column)("value", spark_type(new), True, column.metadata))
        write_durably(versions.folder / f"{number + 1}.ddl", write_type(new) + "\n")
        return number + 1

    def all_versions(self, rule: str) -> DataFrame | None:
        """Return the rows of all tables that 0.1.0 wrote for *rule*, in the newest type."""
        versions = self.versions(rule)
        parts = []
        for number in self.old_versions(rule):
            table = self.rule_table(rule, number)
            if (rows := table.find()) is not None:
                if "extra" not in rows.columns:
                    rows = rows.select(
                        *rows.columns[:-2], F.lit(None).cast("string").alias("extra"), "date", "hour"
                    )
                old, new = versions.read(number), versions.newest()[1]
                parts.append(rows if number == versions.newest()[0] else converted(rows, old, new, False))
        return reduce(DataFrame.unionByName, parts) if parts else None


def _stored(table: Table, kind: Type) -> Type:
    """Return the type that *table* reports for a column of *kind*. Iceberg has no small integers."""
    stored = type_of(spark_type(kind))
    return _with_ints(stored) if table.format == "iceberg" else stored


def _with_ints(kind: Type) -> Type:
    if isinstance(kind, dict):
        return {name: _with_ints(each) for name, each in kind.items()}
    if isinstance(kind, list):
        return [_with_ints(kind[0])]
    return kind.replace("TINYINT", "INT").replace("SMALLINT", "INT")


def read_wide(session: SparkSession, out: Location | str, rule: str) -> DataFrame | None:
    """Return the table of *rule* below the folder *out*, or None if it has no rows yet."""
    choose_worker_python(session)
    silver = Silver(open_lake(session, out))
    if silver.old_versions(rule) and not (silver.lake.root / FORMAT_FILE).exists():
        return silver.all_versions(rule)
    return silver.rule_table(rule).find()
