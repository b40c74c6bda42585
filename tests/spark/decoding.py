"""Decode messages in this process, without Spark or tables."""

import json
from datetime import UTC, datetime
from pathlib import Path

from spark.silver.ddl import read_ddl
from spark.silver.messages import check_rules, decode_here, points_of
from spark.silver.rules import DEFAULT, Rule, read_rules, rules_of
from spark.silver.values import merge

SECOND = 1_000_000
NOON = int(datetime(2026, 11, 27, 12, tzinfo=UTC).timestamp()) * SECOND
RULE = {"name": "r", "filter": "#", "format": "json"}
SPARKPLUG = {"name": "plant", "filter": "spBv1.0/#", "format": "sparkplug", "max_bytes": 10_000}
NOT_UTF_8 = "not UTF-8; set the rule's encoding, or its format if the payload is binary"
ENCODED = json.loads((Path(__file__).parent / "data" / "sparkplug.json").read_text())


def sparkplug(kind, name, edge="e"):
    return f"spBv1.0/g/{kind}/{edge}", bytes.fromhex(ENCODED[name])


def decode(messages, *rules, at=NOON, **columns):
    """Return a row for each (topic, payload), with typed values. A rule is a Rule or its table."""
    rules = [each if isinstance(each, Rule) else rules_of({"rule": [each]})[0] for each in rules]
    rules = rules or read_rules(DEFAULT)
    given = []
    for topic, payload in messages:
        data = payload if isinstance(payload, str | bytes) else json.dumps(payload)
        data = data.encode() if isinstance(data, str) else data
        given.append({"topic": topic, "payload": data, "received_at": at} | columns)
    kinds = check_rules(rules)
    rows = decode_here(rules, given, kinds)
    widening = [row for row in rows if row["wider_type"]]
    for row in widening:
        kinds[row["rule"]] = merge(kinds[row["rule"]], read_ddl(row["wider_type"]))
    return decode_here(rules, given, kinds) if widening else rows


def results(rows):
    """Return, for each row, the reason for quarantine or {field: number, text, or both}."""
    found = []
    for row in rows:
        fields = {}
        for point in points_of(row):
            both = tuple(each for each in (point["number"], point["text"]) if each is not None)
            assert point["field"] not in fields
            fields[point["field"]] = both if len(both) == 2 else both[0]
        assert not (fields and row["reason"])
        found.append(row["reason"] or fields)
    return found


def decoded(payload, *rules, topic="t", at=NOON):
    """Return the reason for quarantine, or the series, field, value and event second of each point."""
    [row] = decode([(topic, payload)], *rules, at=at)
    return row["reason"] or [
        (
            point["tags"].get("_series", topic),
            point["field"],
            point["text"] if point["number"] is None else point["number"],
            point["event_time"] and point["event_time"].timestamp(),
        )
        for point in points_of(row)
    ]
