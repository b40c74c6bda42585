"""One OUT of a test. Bronze is written and silver is read through Arrow, so a session is optional."""

import pyarrow as pa
from pyarrow import parquet
from pyspark.sql.pandas.types import from_arrow_schema

from spark.decode import Decoder
from spark.gold.refresh import Gold
from spark.gold.summary import Tables
from spark.schema import bronze_columns
from spark.silver.ddl import read_ddl
from spark.silver.progress import reached
from spark.silver.rules import DEFAULT, read_rules, rules_of
from spark.silver.tables import points_table, wide_table
from spark.silver.values import arrow_type
from spark.tables import Batch, Staged, open_table
from tests.spark.bronze import said


class Lake:
    def __init__(self, spark, out, layout="parquet"):
        self.spark = spark
        self.out = out
        self.layout = layout
        self.batches = {"messages": 0, "events": 0}
        self.next_offset = 0

    def put(self, *rows):
        self.add("messages", rows)

    def publish(self, *messages, **columns):
        """Add one batch of (topic, payload) pairs."""
        self.put(*(said(n, *message, **columns) for n, message in enumerate(messages, self.next_offset)))
        self.next_offset += len(messages)

    def add(self, kind, rows):
        """Add one batch, as `spark.ingest` does."""
        rows = list(rows)
        end = {}
        for row in sorted(rows, key=lambda row: (row["epoch"], row["offset"])):
            end[row["node"]] = {"e": row["epoch"], "o": row["offset"] + 1}
        batch = Batch("feedbeef-0000", self.batches[kind], end)
        self.batches[kind] += 1
        schema = pa.schema([(each.name, arrow_type(read_ddl(each.type))) for each in bronze_columns(kind)])
        bronze = open_table(self.out, f"bronze/{kind}", self.layout)
        place = bronze.new_place(batch)
        hours = {}
        for row in rows:
            hours.setdefault((str(row["date"]), row["hour"]), []).append(row)
        for hour, same_hour in hours.items():
            folder = bronze.folder(place, hour)
            folder.mkdir(parents=True, exist_ok=True)
            with (folder / f"part-{batch.number}.parquet").open("wb") as file:
                parquet.write_table(pa.Table.from_pylist(same_hour, schema).drop(["date", "hour"]), file)
        bronze.commit(Staged(place, from_arrow_schema(schema).json()), batch, {"rows": len(rows)})

    def decoder(self, *rules, max_records=1000):
        parsed = rules_of({"rule": list(rules)}) if rules else read_rules(DEFAULT)
        return Decoder(self.spark, self.out, parsed, self.layout, max_records)

    def decode(self, *rules):
        decoder = self.decoder(*rules)
        while decoder.step():
            pass

    def rows(self, name):
        """Return the rows of a table or a rule, by offset."""
        table = open_table(self.out, name) if "/" in name else wide_table(self.out, name)
        files = (parquet.ParquetFile(pa.BufferReader(file.read_bytes())) for file in table.files())
        return sorted(
            (row for file in files for row in file.read().to_pylist()), key=lambda row: row["offset"]
        )

    def values(self, rule):
        return [row["value"] for row in self.rows(rule)]

    def quarantined(self):
        return {row["offset"]: row["reason"] for row in self.rows("quarantine/payloads")}

    def results(self):
        """Return, by offset, the reason for quarantine or {field: number, text, or both}."""
        found = {}
        for row in self.rows("silver/points"):
            both = tuple(each for each in (row["number"], row["text"]) if each is not None)
            fields = found.setdefault(row["offset"], {})
            assert row["field"] not in fields
            fields[row["field"]] = both if len(both) == 2 else both[0]
        assert not found.keys() & self.quarantined().keys()
        return found | self.quarantined()

    def gold(self):
        """Compute the gold tables that need no session."""
        gold = Gold(lambda: None, self.out)
        gold.of_decoding(
            set(gold.sources()["bronze/messages"]), reached(points_table(self.out).progress())[2]
        )
        gold.audit()
        return Tables(gold, None, None)

    def balance(self):
        """Check the decoding audit. Return the decoded, quarantined and unmatched counts."""
        counts = self.gold().decoding()
        assert (counts["failed_hours"], counts["pending"]) == ([], 0)
        return counts["decoded"], counts["quarantined"], counts["unmatched"]
