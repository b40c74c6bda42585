"""A real message log and the pipeline's tables. Tables in folders are read back without Spark."""

import json
import sys
from itertools import count
from pathlib import Path
from unittest import mock

import pyarrow.dataset
from deltalake import DeltaTable, QueryBuilder

from broker.message_log.line import MessageRecord, Publisher
from spark.pipeline import Pipeline
from spark.tools.logfiles import Segments
from tests.spark.decoding import NOON


def toml_of(value):
    if isinstance(value, dict):
        return "{" + ", ".join(f"{key} = {toml_of(each)}" for key, each in value.items()) + "}"
    return json.dumps(value)


def read_delta(table):
    return pyarrow.table(QueryBuilder().register("t", table).execute("SELECT * FROM t"))


def read_folder(path):
    """Return the rows of a Parquet or Delta table, by offset."""
    if (path / "_delta_log").exists():
        table = read_delta(DeltaTable(path))
    elif any(path.rglob("*.parquet")):
        table = pyarrow.dataset.dataset(path, partitioning="hive").to_table()
    else:
        return []
    return sorted(table.to_pylist(), key=lambda row: row.get("offset", 0))


class Lake:
    """*settings* are those of `Pipeline`."""

    def __init__(self, spark, folder, table=None, **settings):
        self.spark = spark
        self.folder = Path(folder)
        self.log = self.source = self.folder / "log"
        self.out = self.folder / "out"
        self.settings = {"table": table} | (
            settings if "database" in settings else {"out": self.out} | settings
        )
        self._writers = {}

    def write(self, *records, kind="messages", node="n1"):
        """Add records to the log, in closed segments."""
        if (kind, node) not in self._writers:
            self._writers[kind, node] = Segments(self.log, kind, node, 100, 100_000, False)
        for record in records:
            self._writers[kind, node].add(record)
        self._writers[kind, node].close()

    def publish(self, *messages, at=NOON, client="c1", node="n1"):
        """Add (topic, payload) pairs to the log. A payload is bytes, text, or a value to send as JSON."""
        records = []
        for topic, payload in messages:
            data = payload if isinstance(payload, str | bytes) else json.dumps(payload)
            data = data.encode() if isinstance(data, str) else data
            records.append(MessageRecord(at, topic, 0, Publisher(client, 1, 5, None), data, None, None))
        self.write(*records, node=node)

    def pipeline(self, *rules, **settings):
        if rules:
            tables = ("\n".join(f"{key} = {toml_of(value)}" for key, value in rule.items()) for rule in rules)
            (self.folder / "rules.toml").write_text("".join(f"[[rule]]\n{table}\n" for table in tables))
            settings["rules"] = self.folder / "rules.toml"
        return Pipeline(self.spark, json_lines=True, **self.settings | settings)

    def decode(self, *rules, **settings):
        """Ingest and decode what is new."""
        pipeline = self.pipeline(*rules, **settings)
        pipeline.ingest(self.source, kinds=["messages"])
        pipeline.decode()
        return pipeline

    def rows(self, name):
        """Return the rows of a table or a rule, by offset."""
        path = self.out / (name if "/" in name or name == "log_gaps" else f"silver/{name}")
        if self.settings.get("out") == self.out:
            return read_folder(max(path.glob("schema=*"), default=path))
        rows = self.pipeline().table(str(path.relative_to(self.out)))
        return [row.asDict(True) for row in rows.orderBy("offset").collect()]

    def offsets(self, name):
        return [row["offset"] for row in self.rows(name)]

    def values(self, rule):
        return [row["value"] for row in self.rows(rule)]

    def results(self):
        """Return, by offset, the reason for quarantine or {field: number, or else text}."""
        found = {}
        for row in self.rows("silver/points"):
            fields = found.setdefault(row["offset"], {})
            assert row["field"] not in fields
            fields[row["field"]] = row["text"] if row["number"] is None else row["number"]
        for row in self.rows("quarantine/payloads"):
            assert row["offset"] not in found
            found[row["offset"]] = row["reason"]
        return found

    def balance(self):
        """Check the audit. Return the decoded, quarantined and unmatched counts."""
        report = self.pipeline().report()
        counts = report["decoding"]
        assert report["ok"] and not counts["pending"], (counts, report["audit"])
        return counts["decoded"], counts["quarantined"], counts["unmatched"]


class Killed(BaseException):
    """Stands for SIGKILL: no job handles it."""


def is_killed(job, step, name=None):
    """Run *job*, and end it at its crash point number *step*, or at that occurrence of *name*."""
    steps = count()

    def crash_point(reached):
        if name in (None, reached) and next(steps) == step:
            raise Killed(reached)

    modules = [module for key, module in sys.modules.items() if key.startswith("spark.")]
    for module in modules:
        if "crash_point" in vars(module):
            mock.patch.object(module, "crash_point", crash_point).start()
    try:
        job()
    except Killed:
        return True
    finally:
        mock.patch.stopall()
    return False
