"""The least that a data engineer would write instead of the pipeline, as a baseline for `spark_command.py`.

    python -m benchmarks.spark_baseline LOG OUT

It takes flat JSON with a time `ts` in milliseconds, and writes `readings`, `intervals` and `latest`, in a JVM
with default options. It has no checkpoint, so each run computes everything. It has no rules, checksums, audit
or report either, and takes every fall of a number for a reset.
"""

from __future__ import annotations

import sys

from pyspark.sql import SparkSession

SETTINGS = {
    "spark.master": "local[2]",
    "spark.driver.bindAddress": "127.0.0.1",
    "spark.ui.enabled": "false",
    "spark.sql.session.timeZone": "UTC",
    "spark.sql.shuffle.partitions": "2",
    "spark.sql.parquet.compression.codec": "zstd",
}
# Each query can read the tables before it.
QUERIES = {
    "readings": """
        WITH payloads AS (SELECT t AS topic, from_json(string(p), 'map<string,string>') AS fields FROM log)
        SELECT DISTINCT topic, field, timestamp_millis(bigint(fields['ts'])) AS time,
               try_cast(value AS double) AS number, if(try_cast(value AS double) IS NULL, value, NULL) AS text
        FROM payloads LATERAL VIEW explode(fields) AS field, value""",
    "intervals": """
        WITH steps AS (
            SELECT *, number - lag(number) OVER (PARTITION BY topic, field ORDER BY time) AS step
            FROM readings WHERE number IS NOT NULL)
        SELECT topic, field, window.start AS event_time, count(*) AS count, min(number) AS min,
               max(number) AS max, avg(number) AS mean, sum(if(step < 0, number, step)) AS increase
        FROM steps GROUP BY topic, field, window(time, '10 minutes')""",
    "latest": """
        SELECT topic, field, max(time) AS time, max_by(number, time) AS number, max_by(text, time) AS text
        FROM readings GROUP BY topic, field""",
}


def main(log: str, out: str) -> None:
    session = SparkSession.builder.config(map=SETTINGS).getOrCreate()
    lines = session.read.json(f"{log}/v1/closed/kind=messages", schema="t string, p binary")
    lines.createTempView("log")
    for name, query in QUERIES.items():
        rows = session.sql(query)
        rows.write.parquet(f"{out}/{name}", mode="overwrite")
        session.read.schema(rows.schema).parquet(f"{out}/{name}").createTempView(name)
    session.stop()


if __name__ == "__main__":
    main(*sys.argv[1:])
