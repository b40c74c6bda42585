"""`python -m spark.delete`: delete old days, or one device, from all tables. See docs/analytics/spark.md."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence

from spark import command
from spark.errors import DONE
from spark.session import carried_out


def main(arguments: Sequence[str] | None = None) -> int:
    options = parser().parse_args(arguments)
    return carried_out("spark.delete", lambda: run(options))


def parser() -> argparse.ArgumentParser:
    result = command.new_parser("spark.delete", "Delete old days, or one device, from all tables.")
    add = result.add_mutually_exclusive_group(required=True).add_argument
    add("--before", metavar="DATE", help="the days before a date (UTC), or older than an age such as 365d")
    add("--topic", action="append", default=[], metavar="FILTER", help="messages on these topics; repeatable")
    add(
        "--client",
        action="append",
        default=[],
        metavar="ID",
        help="a client's messages and events; repeatable",
    )
    add("--series", action="append", default=[], metavar="NAME", help="messages of one sensor; repeatable")
    result.add_argument("--dry-run", action="store_true", help="only count them")
    return result


def run(options: argparse.Namespace) -> int:
    with command.opened("spark.delete", options, None, needs_tables=True) as pipeline:
        command.require_tables(pipeline)
        counts = pipeline.delete(
            before=options.before,
            topics=options.topic,
            clients=options.client,
            series=options.series,
            dry_run=options.dry_run,
        )
    verb = "would delete" if options.dry_run else "deleted"
    print(f"{verb} {counts['messages']:,} messages and {counts['events']:,} events")
    return DONE


if __name__ == "__main__":
    sys.exit(main())
