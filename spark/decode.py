"""`python -m spark.decode`: bronze/messages -> silver by rules; what cannot be read -> quarantine/payloads.

Prints one JSON line per batch. SIGTERM ends the job after the running batch. Exit codes: 0 done, 2 usage,
3 nothing to read. See docs/spark-decoding.md.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

from pyspark.sql import SparkSession

from spark.gold.hours import hour_of, period_keys
from spark.interval import trigger_seconds as interval
from spark.session import (
    DONE,
    UNREADABLE,
    Ending,
    Refused,
    alone,
    build,
    carried_out,
    pairs,
)
from spark.silver.decoder import Decoder, check
from spark.silver.rules import DEFAULT, Rule, read_rules
from spark.silver.times import configured_zone
from spark.storage import locate
from spark.tables import LAYOUTS

__all__ = ["Decoder", "check", "interval", "load_rules", "main", "parser", "run"]

MAX_RECORDS = 200_000


def main(arguments: Sequence[str] | None = None) -> int:
    chosen = parser().parse_args(arguments)
    return carried_out("spark.decode", lambda: run(chosen))


def parser() -> argparse.ArgumentParser:
    made = argparse.ArgumentParser(prog="spark.decode", description="Bronze tables -> silver, by rules.")
    add = made.add_argument
    add("--out", required=True, help="folder or URL of the tables")
    add("--schemas", type=Path, default=DEFAULT, metavar="FILE.toml", help="the rules; default: %(default)s")
    add("--zone", help="time zone of payload times that name none; overrides the rules")
    when = made.add_mutually_exclusive_group()
    when.add_argument("--once", action="store_true", help="what is there now, then end")
    when.add_argument("--trigger", default="5 seconds", metavar="INTERVAL", help="default: %(default)r")
    add("--redo", action="store_true", help="decode earlier messages again with these rules, then end")
    add("--rule", action="append", default=[], metavar="NAME", help="with --redo: only this rule; repeatable")
    add("--since", metavar="TIME", help="with --redo: from this hour (ISO 8601, UTC)")
    add("--until", metavar="TIME", help="with --redo: to before this time")
    add("--max-records", type=int, default=MAX_RECORDS, metavar="N", help="in a batch: %(default)s or so")
    add("--table", choices=LAYOUTS, help="default: what is there, or parquet")
    add("--master", help="default: local[2]")
    add("--conf", action="append", default=[], metavar="KEY=VALUE", help="of Spark; may be given again")
    return made


def run(chosen: argparse.Namespace, session: SparkSession | None = None) -> int:
    """Run the job, in a session of its own unless one is given. Raise Refused."""
    pause = interval(chosen.trigger)
    if chosen.max_records < 1:
        raise Refused("--max-records wants a number above 0")
    if not chosen.redo and (chosen.rule or chosen.since or chosen.until):
        raise Refused("--rule, --since and --until need --redo")
    period = [key and hour_of(key) for key in period_keys(chosen.since, chosen.until)]
    rules = load_rules(chosen.schemas, chosen.zone)
    out = locate(chosen.out)
    once = chosen.once or chosen.redo
    if not out.is_dir():
        raise Refused(f"--out {out}: there is no such folder; spark.ingest makes it", UNREADABLE)
    if once and not (out / "bronze" / "messages").is_dir():
        raise Refused(f"--out {out} has no bronze/messages; spark.ingest makes it", UNREADABLE)
    with alone(out / "_checkpoints" / "decode"), ExitStack() as cleanup:
        owns_session = session is None
        if owns_session:
            session = build("spark.decode", chosen.master, pairs(chosen.conf))
            cleanup.callback(session.stop)
        decoder = Decoder(session, out, rules, chosen.table, chosen.max_records)
        if chosen.redo:
            decoder.redo(chosen.rule, *period)
        ending = Ending().listen() if owns_session else Ending()
        while not ending:
            if not decoder.step() and (once or ending.wait(pause)):
                break
    return DONE


def load_rules(path: Path, zone: str | None = None) -> list[Rule]:
    """Read the rules of --schemas and apply --zone. Raise Refused."""
    try:
        rules = read_rules(path)
        if zone is None:
            return rules
        configured_zone(zone)
    except ValueError as error:
        raise Refused(str(error)) from error
    except OSError as error:
        raise Refused(f"--schemas: {error}", UNREADABLE) from error
    return [
        replace(rule, event_time=rule.event_time and replace(rule.event_time, zone=zone)) for rule in rules
    ]


if __name__ == "__main__":
    sys.exit(main())
