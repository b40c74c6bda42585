"""`python -m spark.compact`: merge the small files of past hours. Prints one JSON line per hour and table."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence

from pyspark.sql import SparkSession

from spark import command
from spark.errors import DONE
from spark.hours import time_ago
from spark.session import carried_out


def main(arguments: Sequence[str] | None = None) -> int:
    options = parser().parse_args(arguments)
    return carried_out("spark.compact", lambda: run(options))


def parser() -> argparse.ArgumentParser:
    result = command.new_parser("spark.compact", "Merge the small files of the tables into large ones.")
    add = result.add_argument
    add("--after", default="2h", metavar="TIME", help="leave hours alone until then; 90s, 30m, 2h, 1d")
    add("--dry-run", action="store_true", help="print what would be done")
    return result


def run(options: argparse.Namespace, session: SparkSession | None = None) -> int:
    """Run the job, in a session of its own unless one is given or running. Raise Refused."""
    time_ago("--after", options.after)
    with command.opened("spark.compact", options, session, needs_tables=True) as pipeline:
        pipeline.compact(options.after, dry_run=options.dry_run)
    return DONE


if __name__ == "__main__":
    sys.exit(main())
