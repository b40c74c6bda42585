"""rates, topics, clients and top: who says how much. Rows of bronze in, rows of gold out.

Hours are the unit of work: `*_hours` are computed from the rows of an hour, days from their hours. Every
aggregation is by groups of many keys first and merged after, so that one loud topic or client stays one row.

These queries work on any DataFrame of bronze rows.
"""

from __future__ import annotations

from collections.abc import Sequence

from pyspark.sql import Column, DataFrame, Window
from pyspark.sql import functions as F

from spark.gold.sketch import merged, quantiles, sketches

HOUR = ("date", "hour")
SUMS = ("messages", "bytes")
TOP = 20  # of each ranking
DEAD_AFTER = 10  # times the usual gap
MIN_SILENCE_SECONDS = 300
MANY = 3  # messages before a topic has a usual gap
ENDS = ("ended", "expired", "taken_over")


def messages_of(bronze: DataFrame) -> DataFrame:
    """Without gap markers, which have no topic."""
    return bronze.filter(F.col("topic").isNotNull())


def rates(bronze: DataFrame) -> DataFrame:
    """One row for each (minute, topic root). `publishers` is off by some 2 %; its sketches merge.

    Sorted before the sketch is made, for its bytes depend on the order in which clients come.
    """
    keys = (*HOUR, "minute", "root")
    minute = "timestamp_seconds(unix_seconds(received_at) DIV 60 * 60) AS minute"
    counts = {"messages": "count(*)", "bytes": "sum(size)"}
    counts |= {f"qos{qos}": f"sum(int(qos = {qos}))" for qos in range(3)}
    counts |= {"retained": "sum(int(retain))", "dup": "sum(int(dup))"}
    groups = messages_of(bronze).groupBy(*HOUR, F.expr(minute), F.expr("get(levels, 0) AS root"), "client_id")
    by_client = groups.agg(*(F.expr(f"{count} AS {name}") for name, count in counts.items()))
    ordered = by_client.repartition(*keys).sortWithinPartitions(*keys, "client_id")
    sums = (F.expr(f"sum({name}) AS {name}") for name in counts)
    made = ordered.groupBy(*keys).agg(*sums, F.expr("hll_sketch_agg(client_id) AS publishers_sketch"))
    return made.selectExpr("*", "hll_sketch_estimate(publishers_sketch) AS publishers")


def topic_hours(bronze: DataFrame) -> DataFrame:
    """One row for each (hour, topic). `largest_gap`, in seconds, is exact from one second up.

    Found between the messages of different seconds only: so a topic is sorted by its seconds, 3 600 in an
    hour at most, and not by its messages.
    """
    keys = (*HOUR, "topic")
    second = F.unix_seconds("received_at").alias("second")
    chosen = messages_of(bronze).select(*keys, second, "received_at", "size")
    seconds = chosen.groupBy(*keys, "second").agg(
        F.count("*").alias("messages"),
        F.sum("size").alias("bytes"),
        F.min("received_at").alias("first"),
        F.max("received_at").alias("last"),
    )
    hours = merged_spans(seconds, keys, "second")
    return hours.join(sketches(chosen, keys, F.col("size"), "size_sketch"), [*keys])


def merged_spans(spans: DataFrame, keys: Sequence[str], order: str, inner_gap: str = "gap") -> DataFrame:
    """Add up consecutive *spans*. `largest_gap` is the longest pause between them, or in *inner_gap*."""
    before = F.lag("last").over(Window.partitionBy(*keys).orderBy(order))
    grouped = spans.withColumn("gap", gap_seconds(before, F.col("first"))).groupBy(*keys)
    return grouped.agg(
        F.sum("messages").alias("messages"),
        F.sum("bytes").alias("bytes"),
        F.min("first").alias("first"),
        F.max("last").alias("last"),
        F.max(F.greatest("gap", inner_gap)).alias("largest_gap"),
    )


def gap_seconds(start: Column, end: Column) -> Column:
    return (F.unix_micros(end) - F.unix_micros(start)) / 1_000_000


def topics(hours: DataFrame) -> DataFrame:
    """From `topic_hours`: one row for each (day, topic).

    `dead`: silent at the end of the day's data for DEAD_AFTER times its mean gap, twice its largest gap,
    and MIN_SILENCE_SECONDS.
    """
    keys = ("date", "topic")
    days = merged_spans(hours, keys, "hour", "largest_gap")
    span = gap_seconds(F.col("first"), F.col("last"))
    days = days.withColumn("mean_gap", F.when(F.col("messages") > 1, span / (F.col("messages") - 1)))
    days = days.join(merged(hours, keys, "size_sketch"), [*keys])
    silent = gap_seconds(F.col("last"), F.expr("max(last) OVER (PARTITION BY date)"))
    limit = F.greatest(DEAD_AFTER * F.col("mean_gap"), 2 * F.col("largest_gap"), F.lit(MIN_SILENCE_SECONDS))
    dead = (F.col("messages") >= MANY) & (silent > limit)
    return days.select("*", dead.alias("dead"), *quantiles("size_", "size_sketch"))


def client_hours(bronze: DataFrame) -> DataFrame:
    """One row for each (hour, client)."""
    sums = map(F.expr, ("count(*) AS messages", "sum(size) AS bytes"))
    return messages_of(bronze).groupBy(*HOUR, "client_id").agg(*sums)


def clients(hours: DataFrame, events: DataFrame | None) -> DataFrame:
    """From `client_hours` and the events of whole days: one row for each (day, client).

    Seconds are those of the day: what began before it counts from its first event, what goes on at its end
    until its last. A connection is known by (node, epoch, connection).
    """
    keys = ["date", "client_id"]
    said = hours.groupBy(*keys).agg(F.sum("messages").alias("messages"), F.sum("bytes").alias("bytes"))
    zeros = ("connections", "takeovers", "keep_alive_losses", "refused")
    zeros += ("connection_seconds", "session_seconds")
    if events is None:
        return said.selectExpr("*", *(f"0 AS {name}" for name in zeros))
    known = events.filter(F.col("client_id").isNotNull() & F.col("event").isNotNull())
    accepted = (F.col("event") == "connect") & (F.coalesce("reason_code", F.lit(0)) == 0)
    counts = known.groupBy(*keys).agg(
        F.count_if(accepted).alias("connections"),
        F.count_if(F.col("ended_by") == "takeover").alias("takeovers"),
        F.count_if(F.col("ended_by") == "keepalive").alias("keep_alive_losses"),
    )
    made = said.join(counts, keys, "full")
    for more in (refusals(known), connection_seconds(known), session_seconds(known)):
        made = made.join(more, keys, "left")
    return made.fillna(0, [*SUMS, *zeros])


def refusals(events: DataFrame) -> DataFrame:
    """(day, client): how many CONNECTs were refused, and with which reason codes."""
    keys = ("date", "client_id")
    refused = events.filter((F.col("event") == "connect") & (F.col("reason_code") != 0))
    counts = refused.groupBy(*keys, "reason_code").count()
    pair = F.struct(F.col("reason_code"), F.col("count"))
    reasons = F.array_sort(F.collect_list(pair)).alias("refusals")
    return counts.groupBy(*keys).agg(F.sum("count").alias("refused"), reasons)


def connection_seconds(events: DataFrame) -> DataFrame:
    at, event = F.col("received_at"), F.col("event")
    each = events.filter(event.isin("connect", "disconnect") & F.col("connection").isNotNull())
    each = each.groupBy("date", "client_id", "node", "epoch", "connection").agg(
        F.min(F.when((event == "connect") & (F.coalesce("reason_code", F.lit(0)) == 0), at)).alias("start"),
        F.max(F.when(event == "disconnect", at)).alias("end"),
        F.count_if((event == "connect") & (F.col("reason_code") != 0)).alias("refused"),
    )
    days = events.groupBy("date").agg(F.min("received_at").alias("open"), F.max("received_at").alias("close"))
    each = each.filter("refused = 0").join(F.broadcast(days), "date")
    seconds = gap_seconds(F.coalesce("start", "open"), F.coalesce("end", "close"))
    return each.groupBy("date", "client_id").agg(F.round(F.sum(seconds), 3).alias("connection_seconds"))


def session_seconds(events: DataFrame) -> DataFrame:
    """From `created` to the next end; `resumed` begins one only where nothing is known before it."""
    at, state = F.col("received_at"), F.col("state")
    each = events.filter((F.col("event") == "session") & state.isin("created", "resumed", *ENDS))
    order = Window.partitionBy("date", "client_id").orderBy("received_at", "node", "epoch", "offset")
    each = each.withColumn("next", F.lead("received_at").over(order))
    each = each.withColumn("before", F.lag("state").over(order))
    days = events.groupBy("date").agg(F.min("received_at").alias("open"), F.max("received_at").alias("close"))
    each = each.join(F.broadcast(days), "date")
    alive = F.when(state.isin("created", "resumed"), gap_seconds(at, F.coalesce("next", "close")))
    unseen = F.col("before").isNull() & (state != "created")
    first = F.when(unseen, gap_seconds(F.col("open"), at)).otherwise(0.0)
    total = F.sum(F.coalesce(alive, F.lit(0.0)) + first)
    return each.groupBy("date", "client_id").agg(F.round(total, 3).alias("session_seconds"))


def top(topic_hours: DataFrame, client_hours: DataFrame) -> DataFrame:
    """One row for each (hour, by, measure, rank): the TOP loudest topics and clients."""
    by_topic = topic_hours.selectExpr(*HOUR, "'topic' AS by", "topic AS name", *SUMS)
    by_client = client_hours.selectExpr(*HOUR, "'client' AS by", "client_id AS name", *SUMS)
    rank = "row_number() OVER (PARTITION BY date, hour, by ORDER BY {0} DESC, name) AS by_{0}"
    ranked = by_topic.union(by_client).selectExpr("*", *map(rank.format, SUMS))
    pairs = "stack(2, 'messages', by_messages, 'bytes', by_bytes) AS (measure, rank)"
    return ranked.selectExpr(*HOUR, "by", "name", *SUMS, pairs).where(f"rank <= {TOP}")
