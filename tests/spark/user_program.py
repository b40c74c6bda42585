"""Use the sources, the sink and the pipeline as a user would, and write results.json.

Arguments: `build` or `default` for the kind of session, the broker's port, the log and the output.
"""

import json
import os
import sys
from pathlib import Path

from pyspark.sql import SparkSession

from spark import __main__ as pipeline
from spark.live import register as register_mqtt
from spark.session import build
from spark.source import register as register_log
from spark.tasks import run_tasks

if __name__ == "__main__":
    kind, port, log, out = sys.argv[1:]
    spark = build("test") if kind == "build" else SparkSession.builder.getOrCreate()
    register_log(spark)
    register_mqtt(spark)
    messages = spark.read.format("mqttlog").load(log)
    selected = messages.where("hour = 22").selectExpr("'$queue/out' as topic", "payload")
    selected.write.format("mqtt").mode("append").save(port=port)
    results = {
        "logged": messages.count(),
        "queued": spark.read.format("mqtt").load(port=port, stream="$queue/out").count(),
        "folders": run_tasks(spark, [os.getcwd] * 2),
        "version": spark.version,
        "session": type(spark).__module__,
        "settings": dict(spark.conf.getAll),
    }
    arguments = ["--log", log, "--out", out, "--conf", "spark.sql.codegen.wholeStage=false"]
    results["exit_code"] = pipeline.main(arguments)
    Path("results.json").write_text(json.dumps(results))
