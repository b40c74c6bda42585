"""Save each number on `sensors/DEVICE/FIELD` in InfluxDB 1.x. The readings wait while InfluxDB is down.

pip install influxdb
influx -execute 'CREATE DATABASE mqtt'
pybroker --set routers=examples/influxdb_router.py:router
"""

import os

from influxdb import InfluxDBClient
from influxdb.exceptions import InfluxDBClientError

from broker import Message, Reject, Router

router = Router()
influx = InfluxDBClient.from_dsn(os.environ.get("INFLUXDB_URL", "influxdb://127.0.0.1:8086/mqtt"), timeout=10)


@router.on("sensors/{device}/{field}", on_failure="wait")
def save_point(device: str, field: str, message: Message) -> None:
    """`received_at` is unique within a topic, so only a repeated message replaces a point."""
    try:
        value = float(message.payload)
    except ValueError:
        raise Reject("the payload is not a number") from None
    point = {"measurement": "sensors", "tags": {"device": device}, "time": message.received_at}
    try:
        influx.write_points([{**point, "fields": {field: value}}])
    except InfluxDBClientError as error:
        if error.code == 400:  # as for `nan`; any other answer is not the message's fault
            raise Reject(error.content) from None
        raise
