"""`python -m spark.decode`: bronze/messages -> silver by rules; what cannot be read -> quarantine/payloads.

Prints one JSON line per batch. SIGTERM ends the job after the running batch. Exit codes: 0 done, 2 usage,
3 nothing to read. See docs/spark-decoding.md.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from contextlib import ExitStack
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
from spark.silver.rules import DEFAULT, load_rules
from spark.silver.scan import TASK_ROWS
from spark.storage import locate
from spark.tables import LAYOUTS
from spark.tasks import parallelism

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
    add("--compat", choices=["0.1"], help="one point per array, and new tables in <rule>/schema=1")
    when = made.add_mutually_exclusive_group()
    when.add_argument("--once", action="store_true", help="what is there now, then end")
    when.add_argument("--trigger", default="5 seconds", metavar="INTERVAL", help="default: %(default)r")
    add("--redo", action="store_true", help="decode earlier messages again with these rules, then end")
    add("--rule", action="append", default=[], metavar="NAME", help="with --redo: only this rule; repeatable")
    add("--since", metavar="TIME", help="with --redo: from this hour (ISO 8601, UTC)")
    add("--until", metavar="TIME", help="with --redo: to before this time")
    add("--max-records", type=int, metavar="N", help="per batch; default: 100,000 for each core")
    add("--table", choices=LAYOUTS, help="default: what is there, or parquet")
    add("--master", help="default: local[2]")
    add("--conf", action="append", default=[], metavar="KEY=VALUE", help="of Spark; may be given again")
    return made


def run(chosen: argparse.Namespace, session: SparkSession | None = None) -> int:
    """Run the job, in a session of its own unless one is given. Raise Refused."""
    pause = interval(chosen.trigger)
    if chosen.max_records is not None and chosen.max_records < 1:
        raise Refused("--max-records wants a number above 0")
    if not chosen.redo and (chosen.rule or chosen.since or chosen.until):
        raise Refused("--rule, --since and --until need --redo")
    period = [key and hour_of(key) for key in period_keys(chosen.since, chosen.until)]
    rules = load_rules(chosen.schemas, chosen.zone, getattr(chosen, "compat", None))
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
        decoder = Decoder(session, out, rules, chosen.table, batch_limit(session, chosen.max_records))
        if chosen.redo:
            decoder.redo(chosen.rule, *period)
        ending = Ending().listen() if owns_session else Ending()
        while not ending:
            if not decoder.step() and (once or ending.wait(pause)):
                break
    return DONE


def batch_limit(session: SparkSession, chosen: int | None) -> int:
    """Return --max-records, or a limit that gives each core a full task."""
    return chosen or max(MAX_RECORDS, TASK_ROWS * parallelism(session))


if __name__ == "__main__":
    sys.exit(main())
