"""Remember what Sparkplug BIRTH messages have declared, also after those messages are deleted.

An edge node sends its BIRTH once, and may stay connected for longer than the tables keep their days. So the
progress of `spark.delete` has the declarations that held at the start of the remaining messages.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from spark.bronze import deletions, ingest_table
from spark.errors import Refused
from spark.progress import before
from spark.silver.frame import Decoded, declared_kinds, is_sparkplug
from spark.silver.rules import Rule, rules_of
from spark.silver.sparkplug import EdgeNode
from spark.silver.sparkplug_reader import BIRTH_TOPIC, edge_key
from spark.silver.tables import decode_progress
from spark.tables.base import IDENTITY
from spark.tables.lake import Lake

Edges = dict[str, str]  # each `EdgeNode` as JSON, by its `edge_key`
LACKS_BIRTH = "endswith(reason, ' a BIRTH')"  # selects rows of quarantine/payloads


def replay(edges: Mapping[str, str], messages: DataFrame, rules: Sequence[Rule]) -> Edges:
    """Return *edges* with the names and types that the BIRTHs among *messages* declare, and without `seq`."""
    births = _births(messages, rules).select(*IDENTITY, "received_at", "topic", "payload", "retain", "size")
    states = Decoded(births, rules, declared_kinds(messages.sparkSession, rules), edges).edges()
    return {key: replace(EdgeNode.from_json(state), seq=None).to_json() for key, state in states.items()}


def deleted_declarations(lake: Lake) -> Edges:
    """Return the declarations of the deleted days."""
    progress = deletions(lake, "messages")
    if "edges" in progress.notes or not progress.position:
        return dict(progress.notes.get("edges", {}))
    # Releases up to 0.13.0 kept none. Decoding still has those that no later BIRTH has replaced.
    return _unreplaced(lake, decode_progress(lake).notes.get("edges", {}))


def declarations_after(lake: Lake, old_messages: DataFrame) -> Edges:
    """Return what `deleted_declarations` must be once *old_messages* are deleted."""
    edges = deleted_declarations(lake)
    rules = _sparkplug_rules(lake)
    return edges if _births(old_messages, rules).isEmpty() else replay(edges, old_messages, rules)


def with_deleted_declarations(lake: Lake, edges: Mapping[str, str]) -> Edges:
    """Add to *edges* the declarations of deleted days that still hold. Decoding may never have seen them."""
    result = dict(edges)
    for key, state in _unreplaced(lake, deleted_declarations(lake)).items():
        deleted = EdgeNode.from_json(state)
        edge = EdgeNode.from_json(edges[key]) if key in edges else EdgeNode()
        edge.aliases |= deleted.aliases
        edge.datatypes |= deleted.datatypes
        result[key] = edge.to_json()
    return result


def without_replaced(lake: Lake, edges: Mapping[str, str], messages: DataFrame) -> Edges:
    """Return *edges* without `seq`, and without the declarations that a BIRTH among *messages* replaces."""
    nodes = {key: replace(EdgeNode.from_json(state), seq=None) for key, state in edges.items()}
    for (topic,) in _births(messages, _sparkplug_rules(lake)).select("topic").distinct().collect():
        levels = topic.split("/")
        if len(levels) in (4, 5) and (edge := nodes.get(edge_key(topic))):
            edge.forget(levels[2], "".join(levels[4:]))
    return {key: edge.to_json() for key, edge in nodes.items()}


def check_deletable(lake: Lake, places: DataFrame, hours: Collection[str]) -> None:
    """Raise Refused if deleting the messages at *places*, in *hours*, would put an older BIRTH in force."""
    rules = _sparkplug_rules(lake)
    bronze = ingest_table(lake, "messages")
    columns = (
        "topic",
        "struct(levels[0] AS namespace, levels[1] AS group, get(levels, 3) AS edge) AS edge",
        "get(levels, 4) AS device",
        "struct(received_at, epoch, offset) AS at",
    )
    deleted = _births(bronze.read(hours), rules).join(places, IDENTITY, "semi").selectExpr(*columns)
    if deleted.isEmpty():
        return
    kept = _births(bronze.read(), rules).where("levels[2] != 'DDEATH'").join(places, IDENTITY, "anti")
    is_replaced = (
        "old.edge = new.edge AND old.at < new.at AND (new.device IS NULL OR new.device = old.device)"
    )
    older = kept.selectExpr(*columns).alias("old").join(deleted.alias("new"), F.expr(is_replaced), "semi")
    if row := older.select("edge").first():
        namespace, group, edge = row.edge
        raise Refused(
            "nothing was deleted, because an older Sparkplug BIRTH would remain, and give later values"
            f" the wrong names. Delete the edge node with `topics` {f'{namespace}/{group}/+/{edge}/#'!r}"
        )


def _unreplaced(lake: Lake, edges: Mapping[str, str]) -> Edges:
    if not edges:
        return {}
    decoded = ingest_table(lake, "messages").read().where(before(decode_progress(lake).position))
    return without_replaced(lake, edges, decoded)


def _births(messages: DataFrame, rules: Sequence[Rule]) -> DataFrame:
    return messages.where(is_sparkplug(rules) & F.col("topic").rlike(BIRTH_TOPIC))


def _sparkplug_rules(lake: Lake) -> list[Rule]:
    """Return those of the last run, and one for the standard's topics, which a later rule may read."""
    notes = decode_progress(lake).notes
    tables = [
        settings | {"filter": list(notes["filters"][name])}
        for name, settings in notes.get("settings", {}).items()
        if settings.get("format") == "sparkplug" and name in notes.get("filters", {})
    ]
    tables.append({"filter": "spBv1.0/#", "format": "sparkplug"})
    return rules_of({"rule": [table | {"name": f"rule{number}"} for number, table in enumerate(tables)]})
