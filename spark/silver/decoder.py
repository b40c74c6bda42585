"""Plan decoding batches, run their tasks, and commit the results. This is the driver's side."""

from __future__ import annotations

import json
import sys
import time
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import Any

import pyarrow.compute as pc
from pyspark.errors import PySparkException
from pyspark.sql import SparkSession
from pyspark.sql.types import StructType

from spark.session import Refused, age_of, announce
from spark.silver import changes, upgrade
from spark.silver.ddl import Type, read_ddl, write_type
from spark.silver.documents import binary_parser
from spark.silver.formats import SCALAR_TYPES
from spark.silver.progress import Offsets, next_plan, reached
from spark.silver.rules import Router, Rule
from spark.silver.scan import (
    TASK_ROWS,
    FooterCache,
    RowGroup,
    before,
    files_by_hour,
    files_of_hour,
    pack,
    row_groups,
    topic_in,
)
from spark.silver.sparkplug_reader import BIRTH_TOPIC, SPARKPLUG_TYPE, edge_key
from spark.silver.staging import POINTS_TABLE, QUARANTINE_TABLE, SHARED_TABLES, UNMATCHED_TABLE
from spark.silver.tables import FORMAT_FILE, has_current_format, rules_in, type_of, versions
from spark.silver.tasks import (
    Context,
    Rewrite,
    decode_edges,
    decode_messages,
    distinct_topics,
    topics_by_hour,
)
from spark.silver.times import configured_zone
from spark.silver.transaction import Catalog, Transaction, recover, repair
from spark.silver.values import arrow_type, column_type, merge, only_adds_fields
from spark.silver.worker import Outcome
from spark.storage import Location
from spark.tables import Batch, Hour, hour_in, open_table
from spark.tasks import parallelism, run_tasks

EDGES_FILE = "silver/_edges.json"
HOURS_PER_TASK = 24
CATCH_ALL = "auto"  # the built-in rule for topics that no other rule matches


def check(session: SparkSession | None, rules: Sequence[Rule]) -> dict[str, Type]:
    """Return the `value` types that are not inferred. Raise Refused for an invalid schema or zone."""
    kinds = {}
    for rule in rules:
        try:
            binary_parser(rule)
            if rule.event_time is not None:
                configured_zone(rule.event_time.zone)
            if rule.schema is not None:
                kinds[rule.name] = parse_schema(session, rule.schema)
            elif not rule.is_inferred:
                kinds[rule.name] = SCALAR_TYPES.get(rule.format, SPARKPLUG_TYPE)
        except (PySparkException, ValueError) as error:
            raise Refused(f"rule {rule.name}: {str(error).strip().splitlines()[0]}") from error
    return kinds


def parse_schema(session: SparkSession | None, schema: str) -> Type:
    if session is not None:
        kind = type_of(StructType.fromDDL(schema))
    else:
        is_whole_type = schema.strip().upper().startswith(("STRUCT<", "ARRAY<", "MAP<"))
        kind = read_ddl(schema if is_whole_type else f"STRUCT<{schema}>")
    arrow_type(column_type(kind))
    return kind


class Decoder:
    """Decodes bronze/messages below *out*. Without a session, all work is done in this process."""

    def __init__(
        self,
        session: SparkSession | None,
        out: Location,
        rules: Sequence[Rule],
        layout: str | None,
        max_records: int,
    ) -> None:
        out = out.absolute()  # executors have another working folder
        self.session = session
        self.out = out
        self.rules = rules
        self.max_records = max_records
        self.fixed_kinds = check(session, rules)
        self.catalog = Catalog(out, layout)
        self.bronze = open_table(out, "bronze/messages")
        self.has_bronze = False
        self.is_repaired = False
        self.footers = FooterCache()

    def step(self) -> bool:
        """Decode one batch. Return False if there was nothing new."""
        began = time.monotonic()
        done = self._prepare()
        ingested = list(self.bronze.progress())
        if ingested and not all(isinstance(place, dict) for place in ingested[-1]["end"].values()):
            raise Refused("decoding needs log offsets, which spark.ingest --source files does not record")
        plan = next_plan(done, ingested, self.max_records)
        if plan is None:
            return False
        groups = sorted(self.footers.select(self.bronze, plan, ingested), key=lambda each: hour_in(each.file))
        edges = self._stored_edges()
        with Transaction(self.catalog, Batch(plan.query, plan.number, plan.end)) as transaction:
            outcome = self._decode(transaction, groups, before(plan.end) & ~before(plan.start), edges)
            if outcome.edges:
                transaction.texts[EDGES_FILE] = json.dumps(edges | outcome.edges)
            if plan.number == 0:
                transaction.texts[FORMAT_FILE] = "2\n"
            schemas = self._stage(transaction, outcome)
            transaction.commit()
        print_batch(transaction.batch, outcome, began, {"start": plan.start, "schemas": schemas})
        return True

    def adopt_rules(self) -> list[str]:
        """If the rules changed, decode the topics that had no rule of their own and now have one.

        Return the names of the other changed rules, whose earlier results remain.
        """
        recorded = changes.recorded_rules(self.out)
        current = changes.fingerprints(self.rules)
        if recorded == current:
            return []
        self.redo(only_unmatched=True)
        changes.record_rules(self.out, self.rules)
        previous = {each[0]: each[1] for each in recorded or ()}
        digests = {each[0]: each[1] for each in current}
        names = [name for name in rules_in(self.out) if name in previous and name != CATCH_ALL]
        return [name for name in names if previous[name] != digests.get(name)]

    def redo(
        self,
        names: Sequence[str] = (),
        since: Hour | None = None,
        until: Hour | None = None,
        only_unmatched: bool = False,
    ) -> None:
        """Decode again the hours from *since* to before *until*, one transaction per hour.

        With *names*, only topics that those rules match now, or decoded before, are affected.
        """
        query, number, end = self._prepare()
        if unknown := set(names) - {rule.name for rule in self.rules} - set(rules_in(self.out)):
            raise Refused(f"--rule: there is no rule named {', '.join(sorted(unknown))}")
        if number < 0:
            return
        hours = list(files_by_hour(self.bronze))
        chosen = [hour for hour in hours if (not since or hour >= since) and (not until or hour < until)]
        matched = self._newly_matched(chosen) if only_unmatched else {}
        if only_unmatched:
            chosen = list(matched)
        edges: dict[str, str] = {}
        replayed = 0
        for hour in chosen:
            began = time.monotonic()
            number += 1
            with Transaction(self.catalog, Batch(query, number, end)) as transaction:
                transaction.lock_compaction()
                if hour == chosen[0]:
                    # A new Sparkplug rule needs the past BIRTH messages for future batches too.
                    current = self._replay_births(transaction, hours, self._stored_edges())
                    transaction.texts[EDGES_FILE] = json.dumps(current)
                edges = self._replay_births(transaction, hours[replayed : hours.index(hour)], edges)
                replayed = hours.index(hour) + 1
                files = files_of_hour(self.bronze, hour)
                selected = topic_in(self._topics_of(names, hour, files)) if names else pc.scalar(True)
                if only_unmatched:
                    selected = topic_in(matched[hour])
                outcome = self._decode(transaction, row_groups(files), before(end), edges, selected)
                edges |= outcome.edges
                schemas = self._stage(
                    transaction, outcome, hour, ~selected if names or only_unmatched else None
                )
                transaction.commit()
            details = {"start": end, "schemas": schemas, "redo": f"{hour[0]}T{hour[1]:02}"}
            print_batch(transaction.batch, outcome, began, details)

    def _newly_matched(self, hours: Sequence[Hour]) -> dict[Hour, set[str]]:
        """Return, by hour, the topics that were unmatched or left to the catch-all, and now have a rule."""
        router = Router(self.rules)
        found: dict[Hour, set[str]] = {}
        for key, rules in ((UNMATCHED_TABLE, None), (CATCH_ALL, None), (QUARANTINE_TABLE, [CATCH_ALL])):
            files = {hour: each for hour, each in files_by_hour(self.catalog[key]).items() if hour in hours}
            shares = pack(files.items(), lambda _: TASK_ROWS // HOURS_PER_TASK)
            for result in run_tasks(self.session, [partial(topics_by_hour, each, rules) for each in shares]):
                for hour, topics in result.items():
                    for topic in topics:
                        rule = router.match(topic)
                        if rule and (key == UNMATCHED_TABLE or rule.name != CATCH_ALL):
                            found.setdefault(hour, set()).add(topic)
        return dict(sorted(found.items()))

    def _prepare(self) -> tuple[str, int, Offsets]:
        """Finish interrupted work and upgrade old tables. Return the last batch: query, number and end."""
        if not self.has_bronze:  # its layout is unknown until ingest creates it
            self.bronze = open_table(self.out, "bronze/messages")
            self.has_bronze = self.bronze.exists()
        recover(self.catalog)
        if not has_current_format(self.out) and (self.catalog[POINTS_TABLE].exists() or rules_in(self.out)):
            print("upgrading the silver tables of pybroker 0.1.0", file=sys.stderr, flush=True)
            with Transaction(self.catalog, upgrade.upgrade_batch(self.catalog)) as transaction:
                upgrade.stage_upgrade(self.session, transaction)
                edges = upgrade.old_edges(self.out, transaction.batch)
                edges = self._replay_births(transaction, files_by_hour(self.bronze), edges)
                transaction.texts |= {EDGES_FILE: json.dumps(edges), FORMAT_FILE: "2\n"}
                transaction.commit()
            (self.out / upgrade.PLAN).unlink(missing_ok=True)
        if not self.is_repaired:
            for name in {rule.name for rule in self.rules if rule.like_0_1} - set(rules_in(self.out)):
                (self.out / "silver" / name / "schema=1").mkdir(parents=True, exist_ok=True)
            repair(self.catalog, [*SHARED_TABLES, *rules_in(self.out)])
            self.is_repaired = True
        done = reached(self.catalog[POINTS_TABLE].progress())
        if done[1] < 0 and has_current_format(self.out):
            raise Refused(
                f"{self.out / POINTS_TABLE} no longer says which messages are decoded. To decode all of "
                "bronze again, remove silver, _schemas, quarantine/payloads and quarantine/unmatched"
            )
        return done

    def _stored_edges(self) -> dict[str, str]:
        file = self.out / EDGES_FILE
        return json.loads(file.read_bytes()) if file.exists() else {}

    def _decode(
        self,
        transaction: Transaction,
        groups: Iterable[RowGroup],
        where: pc.Expression,
        edges: Mapping[str, str],
        selected: pc.Expression | None = None,
    ) -> Outcome:
        """Decode the rows matching *where*. Those not *selected* only update the state of edge nodes."""
        kinds = {
            rule.name: versions(self.out, rule.name).newest()[1] for rule in self.rules if rule.is_inferred
        }
        context = Context(transaction.folder, self.rules, kinds | self.fixed_kinds, selected)
        outcome = Outcome()
        deferred = []
        parts = pack(groups, lambda group: group.rows, parallelism(self.session))
        tasks = [partial(decode_messages, context, part, where) for part in parts]
        for result, waiting in run_tasks(self.session, tasks):
            outcome.add(result)
            deferred += waiting
        counts: Counter[str] = Counter()
        for file in deferred:
            for topic, count in file.topics.items():
                counts[edge_key(topic)] += count
        states = [{key: edges.get(key) for key in keys} for keys in pack(sorted(counts), counts.__getitem__)]
        for result in run_tasks(
            self.session, [partial(decode_edges, context, deferred, part) for part in states]
        ):
            outcome.add(result)
        return outcome

    def _replay_births(
        self, transaction: Transaction, hours: Collection[Hour], edges: dict[str, str]
    ) -> dict[str, str]:
        """Return *edges* with the names and types declared during *hours*. Sequence numbers are unchanged."""
        if not hours or not any(rule.format == "sparkplug" for rule in self.rules):
            return edges
        files = files_by_hour(self.bronze)
        groups = row_groups(file for hour in hours for file in files[hour])
        births = before(dict(transaction.batch.end)) & pc.match_substring_regex(
            pc.field("topic"), BIRTH_TOPIC
        )
        replayed = self._decode(transaction, groups, births, edges, pc.scalar(False)).edges
        for key, state in replayed.items():
            seq = json.loads(edges[key])["seq"] if key in edges else None
            replayed[key] = json.dumps(json.loads(state) | {"seq": seq})
        return edges | replayed

    def _topics_of(self, names: Sequence[str], hour: Hour, bronze: Sequence[Location]) -> set[str]:
        decoded = [file for name in names for file in files_of_hour(self.catalog[name], hour)]
        quarantined = files_of_hour(self.catalog[QUARANTINE_TABLE], hour)
        tasks = [partial(distinct_topics, bronze), partial(distinct_topics, decoded)]
        every, *previous = run_tasks(self.session, [*tasks, partial(distinct_topics, quarantined, names)])
        router = Router(self.rules)
        return {topic for topic in every if (rule := router.match(topic)) and rule.name in names}.union(
            *previous
        )

    def _stage(
        self,
        transaction: Transaction,
        outcome: Outcome,
        hour: Hour | None = None,
        keep: pc.Expression | None = None,
    ) -> dict[str, Any]:
        """Add the new files, and rewrite others so that each table has one type. Return the new types.

        The old rows of *hour* are dropped, except those that match *keep*.
        """
        schemas = {}
        jobs = []
        keys = {file.table for file in outcome.files}
        for key in sorted(keys | {*SHARED_TABLES, *rules_in(self.out)} if hour else keys):
            staged = [file for file in outcome.files if file.table == key]
            old = new = None
            if key not in SHARED_TABLES:
                version, old = versions(self.out, key).newest()
                new = old
                for file in staged:
                    new = self.fixed_kinds.get(key) or merge(new, file.kind or new)
                transaction.kinds[key] = new
                if write_type(new) != write_type(old) or version == 0:
                    schemas[key] = {"version": version + 1, "type": write_type(new)}
                    transaction.texts[f"_schemas/{key}/{version + 1}.ddl"] = write_type(new) + "\n"
            for file in staged:
                if repr(file.kind) == repr(new):  # unlike ==, this compares the order of fields
                    transaction.files.append(file)
                else:
                    jobs.append(Rewrite(key, file.hour, [file.file], file.kind, new))
            rewrites = key in schemas
            is_inferred_delta = self.catalog[key].layout == "delta" and key not in self.fixed_kinds
            if rewrites and is_inferred_delta and old and new:
                rewrites = bool(hour) or not only_adds_fields(old, new)
                if not rewrites:
                    transaction.extended.add(key)
            if (rewrites or hour) and self.catalog[key].exists():
                transaction.lock_compaction()
                if hour and (files := files_of_hour(self.catalog[key], hour)):
                    transaction.replaced[key] = hour
                    if keep is not None:
                        jobs.append(Rewrite(key, hour, files, old, new, keep))
                if rewrites:
                    transaction.replaced[key] = "all"
                    existing = files_by_hour(self.catalog[key]).items()
                    jobs += [
                        Rewrite(key, other, files, old, new) for other, files in existing if other != hour
                    ]
        transaction.rewrite(self.session, jobs)
        return schemas


def print_batch(batch: Batch, outcome: Outcome, began: float, details: dict[str, Any]) -> None:
    reasons: dict[str, dict[str, int]] = {}
    for (rule, reason), count in sorted(outcome.reasons.items()):
        reasons.setdefault(rule, {})[reason] = count
    line = {
        "batch": batch.number,
        "rows": outcome.messages.total(),
        "bad": outcome.reasons.total(),
        "unmatched": outcome.messages[None],
        "seconds": round(time.monotonic() - began, 3),
        "end": batch.end,
        "age": age_of(outcome.newest or None),
        "rules": {name: count for name, count in outcome.messages.items() if name},
        "reasons": reasons,
        "unreadable_times": outcome.unreadable_times,
        "missing_times": outcome.missing_times,
    }
    counts = {"unmatched": outcome.messages[None], "unreadable times": outcome.unreadable_times.total()}
    counts["without an event time"] = outcome.missing_times.total()
    notes = [f"{count:,} {name}" for name, count in counts.items() if count]
    notes += [
        f"{name} has a new type" for name, schema in details["schemas"].items() if schema["version"] > 1
    ]
    announce(line | details, *notes)
