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

from spark.errors import Refused
from spark.session import carried_out
from spark.silver.doubts import advice, find_doubts
from spark.silver.layout import SERIES_TAG
from spark.silver.messages import decode_here, points_of
from spark.silver.rules import DEFAULT, Rule, load_rules
from spark.silver.suggestions import printable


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
    if rule.name == rule.format == "auto" and row["value_auto"]:
        for doubt in advice(find_doubts(topic, [row["value_auto"]])):
            print(f"doubt: {doubt['message']}\n{doubt['rule']}".rstrip())
    return 0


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
