"""`python -m spark`: ingest a message log, decode it and write a report, in one Spark session.

Progress goes to stderr, and one JSON line per batch to stdout. The exit code is that of the first job
that fails.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path

from pyspark.sql import SparkSession

from spark import report
from spark.pipeline import SUFFIXES as SUFFIXES
from spark.pipeline import Pipeline
from spark.session import Ending, build, carried_out, pairs
from spark.silver.rules import DEFAULT
from spark.storage import locate
from spark.tables import LAYOUTS


def main(arguments: Sequence[str] | None = None) -> int:
    options = parser().parse_args(arguments)
    try:
        return carried_out("spark", lambda: run(options))
    except KeyboardInterrupt:
        print("spark: interrupted; run the same command again to continue", file=sys.stderr)
        return 130


def parser() -> argparse.ArgumentParser:
    made = argparse.ArgumentParser(
        prog="python -m spark",
        description="Turn a message log into tables and a report. Run it again to add new messages.",
        epilog="For more options, see spark.ingest, spark.decode and spark.report.",
    )
    add = made.add_argument
    add("--log", type=locate, required=True, help="folder or URL of the message log")
    add("--out", type=locate, required=True, help="folder or URL of the tables")
    add(
        "--schemas", type=Path, default=DEFAULT, metavar="FILE.toml", help="decoding rules; default: built in"
    )
    add("--zone", help="time zone of payload times that name none; overrides the rules")
    add("--table", choices=LAYOUTS, help="layout of new tables")
    add("--format", choices=report.FORMATS, default="html", help="of the report; default: %(default)s")
    add("--output", type=Path, metavar="FILE", help="default: report.html, report.json or report.txt")
    add("--series", default="", metavar="WORDS", help="plot only series whose names contain these words")
    add("--last", metavar="TIME", help="period of the report, such as 12h; default: all, or 7d with --follow")
    add("--follow", action="store_true", help="keep running: ingest, decode, compact and refresh the report")
    add("--trigger", default="30 seconds", metavar="INTERVAL", help="pause of --follow; default: %(default)r")
    add("--redo", action="store_true", help="first decode all earlier messages again with these rules")
    add("--consumer", metavar="NAME", help="make the log's retention wait for this job")
    add("--allow-loss", action="store_true", help="continue past missing segments")
    add("--compat", choices=["0.1"], help="one point per array, and new tables in <rule>/schema=1")
    add("--max-records", type=int, metavar="N", help="per batch; default: 100,000 for each core")
    add("--master", help="default: that of spark-submit, or local[2]")
    add("--conf", action="append", default=[], metavar="KEY=VALUE", help="a Spark setting; repeatable")
    return made


def run(options: argparse.Namespace, given: SparkSession | None = None) -> int:
    """Run the three jobs, in a new session unless one is *given*. Raise Refused."""
    pipeline = Pipeline(options)
    pipeline.progress("starting Spark")
    session = given or build("spark", options.master, pairs(options.conf))
    try:
        return pipeline.follow(session, Ending().listen()) if options.follow else pipeline.run_once(session)
    finally:
        if given is None:
            session.stop()


if __name__ == "__main__":
    sys.exit(main())
