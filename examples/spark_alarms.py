r"""Follow the message log with Spark, and publish an alarm for each high temperature.

    pybroker --set message_log.path=log --set message_log.compress=false --set dedup.enabled=true
    python examples/spark_alarms.py log 1883 checkpoint
    mosquitto_sub -t 'alarms/#' -v & mosquitto_pub -t plant/oven -m '{"temperature": 121.5}'

The checkpoint and the broker's `dedup` together publish each alarm once, even after a crash.
SIGTERM ends the query.
"""

from __future__ import annotations

import sys

from pyspark.sql import functions as F

from spark.live import register as register_mqtt
from spark.session import Ending, build
from spark.source import register as register_log

LOG, PORT, CHECKPOINT = sys.argv[1:4]
HOT = 100  # degrees

session = build("alarms")
register_log(session)
register_mqtt(session)

messages = session.readStream.format("mqttlog").option("path", LOG).option("tail", "true").load()
temperature = F.get_json_object(F.col("payload").cast("string"), "$.temperature").try_cast("double")
alarms = (
    messages.where("bad is null and topic not like 'alarms/%'")
    .withColumn("temperature", temperature)
    .where(F.col("temperature") > HOT)
    .select(
        *("node", "epoch", "offset"),  # the sink sorts by these, so a retry has the same order
        F.concat(F.lit("alarms/"), "topic").alias("topic"),
        F.to_json(F.struct("temperature", "received_at")).alias("payload"),
    )
)
query = (
    alarms.writeStream.format("mqtt")
    .option("host", "127.0.0.1")
    .option("port", PORT)
    .option("checkpointLocation", CHECKPOINT)
    .trigger(processingTime="1 second")
    .start()
)
print("running", flush=True)
ending = Ending().listen()
while not ending.wait(1.0) and query.isActive:
    pass
if (error := query.exception()) is not None:
    sys.exit(str(error))
query.stop()
