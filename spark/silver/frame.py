"""Decode a DataFrame of messages into points and the rows of rule tables."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, reduce

import pyarrow as pa
from pyspark.errors import PySparkException
from pyspark.sql import Column, DataFrame, SparkSession
from pyspark.sql import functions as F
from pyspark.sql.pandas.types import from_arrow_schema
from pyspark.sql.types import ArrayType, DataType, MapType, StructField, StructType

from spark.log.workers import settle_in
from spark.schema import quoted
from spark.session import parallelism
from spark.silver.ddl import VOID, Type, read_ddl, write_type
from spark.silver.messages import MessageDecoder, check_rules, result_schema
from spark.silver.rules import Rule, filter_pattern
from spark.silver.values import (
    ARROW_TYPES,
    arrow_type,
    column_type,
    fit,
    from_column,
    merge,
    to_column,
    to_text,
)
from spark.tables.base import IDENTITY, struct_type


def type_of(data: DataType) -> Type:
    """Convert a Spark type. Types that few Parquet readers know, such as VARIANT, become STRING."""
    if isinstance(data, StructType):
        return {each.name: type_of(each.dataType) for each in data}
    if isinstance(data, ArrayType):
        return [type_of(data.elementType)]
    if isinstance(data, MapType):
        return read_ddl(f"map<string,{write_type(type_of(data.valueType))}>")
    name = data.simpleString().upper()
    return name if name in ARROW_TYPES or name.startswith("DECIMAL") else "STRING"


def spark_type(kind: Type) -> DataType:
    """Return the type of the column that stores values of *kind*."""
    schema = pa.schema({"value": arrow_type(column_type(kind))})
    return from_arrow_schema(schema, prefer_timestamp_ntz=True)["value"].dataType


def declared_kinds(session: SparkSession, rules: Sequence[Rule]) -> dict[str, Type]:
    """Check *rules*, and let Spark parse their schemas. See `check_rules`."""

    def parse(schema: str) -> Type:
        try:
            return type_of(struct_type(session, f"value {schema}")[0].dataType)
        except PySparkException as error:
            raise ValueError(str(error)) from error

    return check_rules(rules, parse)


def matches(filters: Iterable[str]) -> Column:
    """Return whether `topic` matches one of the Topic Filters."""
    patterns = "|".join(map(filter_pattern, filters))
    return F.col("topic").rlike(rf"^(?:{patterns})\z") if patterns else F.lit(False)


def rule_of_topic(rules: Sequence[Rule]) -> Column:
    """Return the name of the first rule that matches `topic`, or null."""
    return F.coalesce(*(F.when(matches(rule.filters), rule.name) for rule in rules))


def is_sparkplug(rules: Sequence[Rule]) -> Column:
    return matches(each for rule in rules if rule.format == "sparkplug" for each in rule.filters)


@dataclass(frozen=True)
class Decoded:
    """The results of decoding. Each is a DataFrame that decodes the messages when it is evaluated.

    To use several without decoding twice, call `rows.persist()` first.
    """

    messages: DataFrame  # with topic, payload, received_at, retain, size and the columns to keep
    rules: Sequence[Rule]
    kinds: Mapping[str, Type]
    earlier_edges: Mapping[str, str]

    @cached_property
    def rows(self) -> DataFrame:
        """One row per message. Its columns are internal."""
        rules, kinds = self.rules, self.kinds
        edges = None if self.messages.isStreaming else self.earlier_edges

        def decode(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
            settle_in()
            decoder = MessageDecoder(rules, kinds, edges)
            for batch in batches:
                yield from decoder.decode(batch)

        kept = [field for field in self.messages.schema if field.name not in ("payload", "retain")]
        results = from_arrow_schema(result_schema(kinds), prefer_timestamp_ntz=True)
        ordered = self.messages if edges is None else _ordered(self.messages, rules)
        return ordered.mapInArrow(decode, StructType([*kept, *results]))

    @property
    def points(self) -> DataFrame:
        """One row per value, with `field`, `number`, `text`, `event_time`, `tags` and `rule`.

        `record_checksum` tells a repeat from another message with the same time and value.
        """
        groups = self.rows.selectExpr(*self._kept, "rule", "explode(groups) AS groups")
        shared = ("groups.event_time", "groups.tags", "groups.record AS record_checksum")
        groups = groups.selectExpr(*self._kept, "rule", *shared, "groups.points")
        return groups.selectExpr(
            *self._kept, "rule", "event_time", "tags", "inline(points)", "record_checksum"
        )

    def table(self, rule: str) -> DataFrame:
        """Return one row per message that *rule* decoded, with `value`, `extra`, `event_time` and `tags`.

        If the rule declares no schema, this first reads a batch DataFrame to infer the type of `value`.
        In a stream, `value` is then null and `extra` has the JSON.
        """
        if rule not in self.kinds:
            raise ValueError(f"there is no rule named {rule!r}; the rules are {', '.join(self.kinds)}")
        if self.kinds[rule] != VOID or self.messages.isStreaming:
            return self.stored_rows(rule)
        proposals = self.rows.where(F.col("rule") == rule).select("wider_type").dropna().distinct().collect()
        return self.with_kinds({rule: merged(VOID, (row[0] for row in proposals))}).stored_rows(rule)

    @property
    def quarantined(self) -> DataFrame:
        """One row per payload that could not be read, with `rule`, `reason`, `size` and `head`."""
        return self.rows.where("reason IS NOT NULL").selectExpr(*self._kept, "rule", "reason", "size", "head")

    @property
    def unmatched(self) -> DataFrame:
        """One row per message that no rule matches."""
        return self.rows.where("rule IS NULL").selectExpr(*self._kept, "size")

    @property
    def empty(self) -> DataFrame:
        """One row per decoded message that has no point, such as the removal of a retained message."""
        return self.rows.where(IS_EMPTY).selectExpr(*self._kept, "rule")

    def edges(self) -> dict[str, str]:
        """Return the state of the Sparkplug edge nodes after these messages, for decoding the next ones."""
        changed = self.rows.where("edge IS NOT NULL").groupBy("edge.key")
        states = changed.agg(F.expr("max_by(edge.state, edge.version)")).collect()
        return {**self.earlier_edges, **dict(states)}

    def with_kinds(self, kinds: Mapping[str, Type]) -> Decoded:
        return replace(self, kinds={**self.kinds, **kinds})

    def stored_rows(self, rule: str) -> DataFrame:
        """Return the rows of `table` in the current type, without inferring it."""
        rows = self.rows.where(f"rule = '{rule}' AND reason IS NULL")
        return rows.selectExpr(*self._kept, "event_time", "tags", f"value_{rule} AS value", "extra")

    @cached_property
    def _kept(self) -> list[str]:
        return [quoted(name) for name in self.messages.columns if name not in ("payload", "retain", "size")]


IS_EMPTY = "rule IS NOT NULL AND reason IS NULL AND NOT exists(groups, each -> size(each.points) > 0)"


def merged(kind: Type, proposals: Iterable[str]) -> Type:
    """Widen *kind* by the types that tasks have proposed, in a fixed order."""
    return reduce(merge, map(read_ddl, sorted(proposals)), kind)


def _ordered(messages: DataFrame, rules: Sequence[Rule]) -> DataFrame:
    """Spread the messages over all cores. Those of a Sparkplug edge node stay together, in order."""
    names = messages.columns
    order = [name for name in IDENTITY if name in names]
    level = "get(split(topic, '/'), {})".format
    edge = F.expr(f"concat_ws('/', {level(1)}, {level(3)})")
    rows = messages.withColumn("_edge", F.when(is_sparkplug(rules), edge))
    spread = F.expr(f"coalesce(_edge, string(hash({', '.join(['received_at', *order])}) % 1024))")
    rows = rows.withColumn("_share", spread).repartition(parallelism(messages.sparkSession), "_share")
    arrival = "received_at"
    if set(IDENTITY) <= set(names) and any(rule.format == "sparkplug" for rule in rules):
        # A broker's clock can go back, so its offsets decide. The times only merge different brokers.
        window = "PARTITION BY _share, node ORDER BY epoch, offset ROWS UNBOUNDED PRECEDING"
        arrival = f"max(received_at) OVER ({window})"
    rows = rows.selectExpr("*", f"{arrival} AS _arrival")
    rows = rows.sortWithinPartitions(F.expr("coalesce(_edge, topic)"), "_arrival", *order)
    return rows.selectExpr(*map(quoted, names))


def converted(rows: DataFrame, old: Type, new: Type, is_inferred: bool) -> DataFrame:
    """Change the type of `value` in the rows of a rule's table. `extra` gets the values that do not fit."""
    value = rows.schema["value"]
    field = StructField("value", spark_type(new), True, value.metadata)
    schema = StructType([field if each is value else each for each in rows.schema])

    def convert(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        for batch in batches:
            values = from_column(batch["value"], old)
            fitted, incomplete = fit(values, new, coerce=True)
            if is_inferred:  # no user has agreed to round a long integer
                incomplete = fit(values, new, coerce=False)[1]
            extras = batch["extra"].to_pylist()
            for index in incomplete:
                extras[index] = extras[index] or to_text(values[index])
            changed = {"value": to_column(fitted, new), "extra": pa.array(extras, pa.string())}
            yield pa.RecordBatch.from_pydict({name: batch[name] for name in batch.schema.names} | changed)

    return rows.mapInArrow(convert, schema)
