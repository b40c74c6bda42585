"""`python -m spark`: ingest a message log, decode it and write a report, in one Spark session.

Progress goes to stderr, and one JSON line per batch to stdout. The exit code is that of the first job
that fails.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from pyspark.sql import SparkSession

from spark import decode, ingest, report
from spark.session import build, carried_out, pairs
from spark.silver.decoder import check
from spark.silver.rules import DEFAULT
from spark.storage import locate
from spark.tables import LAYOUTS

SUFFIXES = {"html": "html", "json": "json", "table": "txt"}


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
        epilog="For continuous jobs and more options, see spark.ingest, spark.decode and spark.report.",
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
    add("--max-records", type=int, default=decode.MAX_RECORDS, metavar="N", help="per batch: %(default)s")
    add("--master", help="default: that of spark-submit, or local[2]")
    add("--conf", action="append", default=[], metavar="KEY=VALUE", help="a Spark setting; repeatable")
    return made


def run(options: argparse.Namespace, given: SparkSession | None = None) -> int:
    """Run the three jobs, in a new session unless one is *given*. Raise Refused."""
    began = time.monotonic()

    def progress(text: str) -> None:
        print(f"[{time.monotonic() - began:4.0f} s] {text}", file=sys.stderr, flush=True)

    def flags(*names: str) -> list[str]:
        values = {name: getattr(options, name.replace("-", "_")) for name in names}
        return [f"--{name}={value}" for name, value in values.items() if value is not None]

    shared = ["--once", *flags("out", "table", "max-records")]
    ingesting = ingest.parser().parse_args([*shared, "--tail", *flags("log")])
    decoding = decode.parser().parse_args([*shared, *flags("schemas", "zone")])
    output = options.output or Path(f"report.{SUFFIXES[options.format]}")
    out = options.out
    ingest.check(ingesting)
    rules = decode.load_rules(options.schemas, options.zone)
    progress("starting Spark")
    session = given or build("spark", options.master, pairs(options.conf))
    try:
        check(session, rules)
        progress(f"1/3 ingesting {options.log}")
        if code := ingest.run(ingesting, session):
            return code
        progress(f"2/3 decoding with {len(rules)} rules")
        if (out / "bronze" / "messages").is_dir():
            decode.run(decoding, session)
        progress("3/3 computing the report")
        code = report.report(lambda: session, out, None, None, options.format, output)
        progress(f"wrote {output}")
        return code
    finally:
        if given is None:
            session.stop()


if __name__ == "__main__":
    sys.exit(main())
