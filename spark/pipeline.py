"""Ingest, decode, compact and report in one session, once or until a signal arrives."""

from __future__ import annotations

import argparse
import datetime as dt
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from pyspark.sql import SparkSession

from spark import compact, decode, ingest, report
from spark.errors import DONE, LOSS, UNREADABLE, Refused
from spark.gold.hours import period_keys
from spark.interval import trigger_seconds
from spark.session import Ending, alone, carried_out
from spark.silver.decoder import Decoder, check
from spark.silver.rules import Rule, load_rules
from spark.storage import exclusive

SUFFIXES = {"html": "html", "json": "json", "table": "txt"}
FOLLOWED_PERIOD = "7d"  # of the report, so that its cost does not grow for ever
COMPACTION_SECONDS = 1800
COMPACTION_DELAY = dt.timedelta(minutes=10)  # after the end of an hour
REPORT_PAUSE_FACTOR = 4  # a report is followed by a pause of so many times its duration
RETRY_SECONDS = 900  # of failures in a row, before a supervisor must take over


class Pipeline:
    """Checks *options* without Spark, and raises Refused. `run_once` or `follow` then does the work."""

    def __init__(self, options: argparse.Namespace) -> None:
        self.options = options
        self.began = time.monotonic()
        self.output: Path = options.output or Path(f"report.{SUFFIXES[options.format]}")
        self.pause = trigger_seconds(options.trigger)
        period = options.last or (FOLLOWED_PERIOD if options.follow else None)
        self.period = None if period is None else dt.timedelta(seconds=compact.seconds_of(period, "--last"))
        given = {name: getattr(options, name) for name in ("log", "out", "table", "consumer")}
        flags = [f"--{name}={value}" for name, value in given.items() if value is not None]
        self.ingesting = ingest.parser().parse_args([*flags, "--once", "--tail"])
        self.ingesting.max_records = options.max_records
        self.ingesting.allow_loss = options.allow_loss
        ingest.check(self.ingesting)
        self.rules = self._read_rules()
        self.decoder: Decoder | None = None
        self.redo: bool = options.redo
        self.is_report_stale = True
        self.rules_error = ""

    def progress(self, text: str) -> None:
        print(f"[{time.monotonic() - self.began:4.0f} s] {text}", file=sys.stderr, flush=True)

    def run_once(self, session: SparkSession) -> int:
        check(session, self.rules)
        self.progress(f"1/3 ingesting {self.options.log}")
        if code := self._ingest(session):
            return code
        self.progress(f"2/3 decoding with {len(self.rules)} rules")
        self._decode(session, Ending())
        self.progress("3/3 computing the report")
        return self._report(session)

    def follow(self, session: SparkSession, ending: Ending) -> int:
        """Repeat until *ending*. Failures of the storage or of Spark are retried; lost data ends the run."""
        check(session, self.rules)
        self.progress(f"following {self.options.log}; stop with Ctrl-C or SIGTERM")
        compaction_due = report_due = time.monotonic()
        failing_since: float | None = None

        def cycle() -> int:
            nonlocal compaction_due, report_due
            self._reload_rules(session)
            if code := self._ingest(session, ending):
                return code
            self._decode(session, ending)
            if not ending and time.monotonic() >= compaction_due:
                compaction_due = time.monotonic() + COMPACTION_SECONDS
                self._compact(session)
            if self.is_report_stale and (ending or time.monotonic() >= report_due):
                began = time.monotonic()
                self._report(session)  # a failed audit is shown, and is no reason to stop ingesting
                report_due = time.monotonic() + REPORT_PAUSE_FACTOR * (time.monotonic() - began)
            return DONE

        while not ending:
            code = carried_out("spark", cycle)
            if code == DONE:
                failing_since = None
            else:
                failing_since = failing_since or time.monotonic()
                is_lasting = time.monotonic() - failing_since > RETRY_SECONDS
                if code != UNREADABLE or is_lasting or not is_alive(session):
                    return code
                self.decoder = None
                self.progress("will try again")
            ending.wait(max(self.pause, ingest.IDLE_SECONDS))
        return DONE

    def _read_rules(self) -> Sequence[Rule]:
        return load_rules(self.options.schemas, self.options.zone, self.options.compat)

    def _reload_rules(self, session: SparkSession) -> None:
        try:
            rules = self._read_rules()
            if rules != self.rules:
                check(session, rules)
                self.rules = rules
                self.decoder = None
                self.progress(f"reloaded {self.options.schemas}")
            self.rules_error = ""
        except Refused as error:
            if str(error) != self.rules_error:
                self.progress(f"keeping the previous rules: {error}")
            self.rules_error = str(error)

    def _ingest(self, session: SparkSession, ending: Ending | None = None) -> int:
        self.ingesting.max_records = decode.batch_limit(session, self.options.max_records)
        with ingest.prepared(self.ingesting) as jobs:
            before = [job.checkpoint.done() for job in jobs]
            failures = ingest.follow(self.ingesting, jobs, session, Ending() if ending is None else ending)
            self.is_report_stale |= before != [job.checkpoint.done() for job in jobs]
        return ingest.report(failures)

    def _decode(self, session: SparkSession, ending: Ending) -> None:
        out = self.options.out
        if not (out / "bronze" / "messages").is_dir():
            return
        with alone(out / "_checkpoints" / "decode"):
            if self.decoder is None:
                limit = decode.batch_limit(session, self.options.max_records)
                self.decoder = Decoder(session, out, self.rules, self.options.table, limit)
                self.is_report_stale = True
                if self.redo:
                    self.decoder.redo()
                changed = self.decoder.adopt_rules()
                if changed and not self.redo:
                    self.progress(
                        f"changed rules: {', '.join(changed)}. Earlier messages keep their results; "
                        "run the same command with --redo to decode them again"
                    )
                self.redo = False
            while not ending and self.decoder.step():
                self.is_report_stale = True

    def _compact(self, session: SparkSession) -> None:
        out = self.options.out
        options = compact.parser().parse_args([f"--out={out}"])
        try:
            with exclusive(out / "_compact.lock", "another job is compacting"):
                if compact.go(options, dt.datetime.now(dt.UTC) - COMPACTION_DELAY, session) == LOSS:
                    self.progress("an hour could not be compacted")
        except Refused as error:
            self.progress(f"compaction is postponed: {error}")

    def _report(self, session: SparkSession) -> int:
        start = None if self.period is None else (dt.datetime.now(dt.UTC) - self.period).isoformat()
        since, _ = period_keys(start, None)
        options = self.options
        code = report.report(
            lambda: session,
            options.out,
            since,
            None,
            options.format,
            self.output,
            options.series,
            all_hours=True,
        )
        self.is_report_stale = False
        self.progress(f"wrote {self.output}")
        return code


def is_alive(session: SparkSession) -> bool:
    try:
        session.range(0).collect()
    except Exception:
        return False
    return True
