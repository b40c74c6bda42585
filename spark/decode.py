"""`python -m spark.decode`: decode bronze/messages into silver. See docs/analytics/spark-decoding.md."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from pyspark.sql import SparkSession

from spark import command
from spark.errors import DONE, Refused
from spark.hours import key_of, period_keys
from spark.interval import trigger_seconds as interval
from spark.pipeline import Pipeline
from spark.session import build, carried_out, running_session
from spark.silver import job
from spark.silver.frame import declared_kinds
from spark.silver.messages import check_rules
from spark.silver.rules import Rule, load_rules
from spark.storage import Location

__all__ = ["Decoder", "check", "interval", "load_rules", "main", "parser", "run"]


def main(arguments: Sequence[str] | None = None) -> int:
    options = parser().parse_args(arguments)
    return carried_out("spark.decode", lambda: run(options))


def parser() -> argparse.ArgumentParser:
    result = command.new_parser("spark.decode", "Decode the bronze tables into silver, by rules.")
    command.add_rule_options(result)
    command.add_batch_options(result)
    add = result.add_argument
    when = result.add_mutually_exclusive_group()
    when.add_argument("--once", action="store_true", help="decode what is there now, then exit")
    when.add_argument("--trigger", default="5 seconds", metavar="INTERVAL", help="default: %(default)r")
    add("--redo", action="store_true", help="decode earlier messages again with these rules, then exit")
    add("--rule", action="append", default=[], metavar="NAME", help="with --redo: only this rule; repeatable")
    add("--since", metavar="TIME", help="with --redo: from this hour (ISO 8601, UTC)")
    add("--until", metavar="TIME", help="with --redo: to before this time")
    return result


def run(chosen: argparse.Namespace, session: SparkSession | None = None) -> int:
    """Run the job, in a session of its own unless one is given or running. Raise Refused."""
    pause = interval(chosen.trigger)
    if not chosen.redo and (chosen.rule or chosen.since or chosen.until):
        raise Refused("--rule, --since and --until need --redo")
    period_keys(chosen.since, chosen.until)
    once = chosen.once or chosen.redo
    with command.opened("spark.decode", chosen, session, needs_tables=True) as pipeline:
        if once:
            command.require_tables(pipeline)
        if chosen.redo:
            pipeline.redo(chosen.rule, chosen.since, chosen.until)
        pipeline.keeps_valid_rules = True
        with pipeline.ending.listening() as ending:
            while not ending:
                if not pipeline.decode(adopts_rules=False) and not once:
                    ending.wait(pause)
                if once:
                    break
    return DONE


def check(session: SparkSession | None, rules: Sequence[Rule]) -> dict[str, object]:
    """Return the `value` types that are not inferred. Raise Refused for an invalid schema or zone."""
    kinds = check_rules(rules) if session is None else declared_kinds(session, rules)
    return {rule.name: kinds[rule.name] for rule in rules if not rule.is_inferred}


class Decoder:
    """Decodes bronze/messages below *out*. Without a session, it uses the running one or starts one."""

    def __init__(
        self,
        session: SparkSession | None,
        out: Location,
        rules: Sequence[Rule],
        layout: str | None,
        max_records: int,
    ) -> None:
        self.session = session or running_session() or build("spark.decode")
        self.out = out
        self.rules = rules
        self.max_records = max_records
        self._pipeline = Pipeline(self.session, out, table=layout)
        self._decoder = job.Decoder(self._pipeline.lake, rules, as_json=True)

    def step(self) -> bool:
        """Decode one batch. Return False if there was nothing new."""
        with self._running() as decoder:
            return any(True for _ in decoder.batches(self.max_records))

    def adopt_rules(self) -> list[str]:
        """Decode the topics that have moved to another rule. Return the other changed rules."""
        with self._running() as decoder:
            return decoder.adopt_rules()

    def redo(
        self,
        names: Sequence[str] = (),
        since: tuple[str, int] | None = None,
        until: tuple[str, int] | None = None,
        only_unmatched: bool = False,
    ) -> None:
        """Decode again from *since* to before *until*, which are pairs of a date and an hour.

        With *names*, decode only the topics that those rules match now, or decoded before. With
        *only_unmatched*, decode only the topics that had no rule of their own and now have one.
        """
        with self._running() as decoder:
            decoder.redo(names, since and key_of(*since), until and key_of(*until), only_unmatched)

    @contextmanager
    def _running(self) -> Iterator[job.Decoder]:
        with self._pipeline.step(), self._pipeline.lake.job("decode"):
            yield self._decoder


if __name__ == "__main__":
    sys.exit(main())
