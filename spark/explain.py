"""`python -m spark.explain TOPIC PAYLOAD`: show what the rules make of one message. Needs no Java.

Exit codes: 0 decoded, 1 unmatched or quarantined, 2 invalid arguments or rules, 3 an unreadable file.
"""

from __future__ import annotations

import argparse
import os
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from spark.errors import Refused
from spark.page.text import rules_of
from spark.session import carried_out
from spark.silver.doubts import Doubt, advice, doubts_of, rule_doubts
from spark.silver.facts import Key, RuleFacts, Topic
from spark.silver.findings import findings_of
from spark.silver.layout import SERIES_TAG
from spark.silver.marks import QUALITY_TAG
from spark.silver.messages import decode_here, points_of
from spark.silver.rules import DEFAULT, Rule, load_rules
from spark.silver.suggestions import printable
from spark.silver.trials import Example


def parser() -> argparse.ArgumentParser:
    result = argparse.ArgumentParser(prog="spark.explain", description="Show how one message is decoded.")
    add = result.add_argument
    add("topic")
    source = result.add_mutually_exclusive_group(required=True)
    source.add_argument("payload", nargs="?", type=os.fsencode, help="as text")
    source.add_argument("--hex", type=bytes.fromhex, help="the payload in hexadecimal")
    source.add_argument("--file", type=Path, help="a file with the payload")
    add(
        "--schemas", type=Path, default=DEFAULT, metavar="FILE.toml", help="decoding rules; default: built in"
    )
    add("--zone", help="time zone of payload times that name none, unless your rule has one")
    return result


def explain(rules: Sequence[Rule], topic: str, payload: bytes) -> int:
    [row] = decode_here(rules, [{"topic": topic, "payload": payload, "received_at": time.time_ns() // 1000}])
    rule = next((each for each in rules if each.name == row["rule"]), None)
    if rule is None:
        print(f"unmatched: no rule's filter matches {topic}")
        return 1
    print(f"rule: {rule.name} ({rule.format})")
    if row["reason"] is not None:
        print(f"quarantined: {printable(row['reason'])}")
        return 1
    lines = [["series", "field", "number", "text", "event_time", "tags"]]
    for point in points_of(row):
        point["series"] = point["tags"].pop(SERIES_TAG, topic)
        point["tags"] = " ".join(f"{name}={value}" for name, value in point["tags"].items())
        lines.append(["-" if point[name] in (None, "") else printable(str(point[name])) for name in lines[0]])
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    for line in lines:
        print("  ".join(cell.ljust(width) for cell, width in zip(line, widths, strict=True)).rstrip())
    if row["missing_times"]:
        print("warning: the payload has nothing at the path of the event time")
    if row["unreadable_times"]:
        print("warning: the event time is not readable")
    for doubt in advice(doubts_about(rule, topic, payload, points_of(row))):
        print(f"doubt: {doubt['message']}\n{rules_of(doubt)}".rstrip())
    return 0


def doubts_about(
    rule: Rule, topic_name: str, payload: bytes, points: Sequence[dict[str, Any]]
) -> list[Doubt]:
    """Return the doubts that one message can raise."""
    now = int(time.time())
    keys = {
        point["field"]: Key(
            point["field"],
            point["tags"].get(SERIES_TAG, topic_name),
            list(point["tags"]),
            min_arrival=now,
            max_arrival=now,
            numbers=point["number"] is not None,
            labels=not (point["number"] or 0) % 1,
            timed=point["event_time"] is not None,
            judged=point["tags"].get(QUALITY_TAG) in ("good", "bad"),
            min_number=point["number"],
            max_number=point["number"],
            max_text=point["text"],
            texts=[] if point["text"] is None else [point["text"]],
        )
        for point in points
    }
    facts = RuleFacts(rule.name, rule.settings, rule.filters)
    topic = Topic(topic_name, facts, list(keys.values()))
    example = Example(payload.decode(errors="replace"), topic.names, any(key.timed for key in topic.keys))
    return [
        *rule_doubts(facts, topic_name, list(topic.unmatched_paths()), rule.filters, list(keys)),
        *doubts_of(topic_name, facts, findings_of(topic), example),
    ]


def run(options: argparse.Namespace) -> int:
    if not options.topic or "+" in options.topic or "#" in options.topic:
        raise Refused(f"invalid topic {options.topic!r}: give the topic of one message, without wildcards")
    payload = options.file.read_bytes() if options.file else options.hex or options.payload or b""
    return explain(load_rules(options.schemas, options.zone), options.topic, payload)


def main(arguments: Sequence[str] | None = None) -> int:
    options = parser().parse_args(arguments)
    return carried_out("spark.explain", lambda: run(options))


if __name__ == "__main__":
    sys.exit(main())
