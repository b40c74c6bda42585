"""Decode one batch at a time, with rules that the caller has loaded. `spark.decode` exports these names."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from pyspark.sql import SparkSession

from spark.hours import key_of
from spark.pipeline import Pipeline
from spark.session import build, running_session
from spark.silver import job
from spark.silver.frame import declared_kinds
from spark.silver.messages import check_rules
from spark.silver.rules import Rule
from spark.storage import Location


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
        """Decode the topics that now have a rule of their own. Return the other changed rules."""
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
