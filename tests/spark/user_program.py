"""Use the sources, the sink and the pipeline as a user would, and write results.json.

Arguments: `build` or `default` for the kind of session, the broker's port, the log and the output.
"""

import json
import os
import sys
from pathlib import Path

from pyspark.sql import SparkSession
from pyspark.sql import functions as F

from spark import __main__ as command
from spark.frames import decode, read_log, summarize
from spark.live import register as register_mqtt
from spark.pipeline import Pipeline
from spark.session import build, settings_of
from spark.source import register as register_log

if __name__ == "__main__":
    kind, port, log, out = sys.argv[1:]
    spark = build("test") if kind == "build" else SparkSession.builder.getOrCreate()
    folders = spark.range(0, 2, 1, 2).select(F.udf(lambda _: os.getcwd(), useArrow=False)("id"))
    meters = spark.sql(
        "SELECT topic, to_json(struct(energy)) AS payload, timestamp_seconds(240 * n) AS received_at"
        " FROM posexplode(array(900, 901, 850, 850, 902, 0, 9000, 903)) AS levels(n, energy),"
        " VALUES ('zigbee2mqtt/plug'), ('plain') AS topics(topic)"
    )
    results = {
        "increases": dict(summarize(decode(meters).points).groupBy("series").sum("increase").collect()),
        "logged": decode(read_log(spark, log)).points.count(),
        "folders": [row[0] for row in folders.collect()],
        "version": spark.version,
        "session": type(spark).__module__,
        "settings": settings_of(spark),
    }
    if not spark.version.startswith("3."):
        register_log(spark)
        register_mqtt(spark)
        messages = spark.read.format("mqttlog").load(log)
        selected = messages.where("hour = 22").selectExpr("'$queue/out' as topic", "payload")
        selected.write.format("mqtt").mode("append").save(port=port)
        results["queued"] = spark.read.format("mqtt").load(port=port, stream="$queue/out").count()
    results["exit_code"] = command.main(["--log", log, "--out", out])
    results["points"] = sorted(row["offset"] for row in Pipeline(spark, out).table("silver/points").collect())
    Path("results.json").write_text(json.dumps(results))
