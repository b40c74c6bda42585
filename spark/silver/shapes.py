"""Recognize the layouts of well-known JSON payloads, for `format = "auto"`."""

from __future__ import annotations

import re
from dataclasses import replace
from functools import lru_cache
from typing import Any

from spark.silver.layout import Layout
from spark.silver.paths import Path

TIME_KEYS = ("timestamp", "Timestamp", "ts", "time", "Time", "tst", "received_at", "last_seen")
# A plain `id` often numbers the message, so it counts only if it reads like a name, such as "fridge-2".
NAME = re.compile(r"(?!.*[0-9a-fA-F]{8})[^\W\d][^\d]{1,39}\d{0,2}")
DEVICE_KEYS = (
    "device_id",
    "deviceId",
    "sensor_id",
    "sensorId",
    "devEUI",
    "dev_eui",
    "device",
    "sensor",
    "mac",
)
RTL_433_SIGNS = frozenset({"model", "temperature_C", "temperature_F", "battery_ok"})


def _tags(*keys: str) -> tuple[tuple[str, Path], ...]:
    return tuple((key, (key,)) for key in keys)


TELEGRAF = Layout(value=("fields",), time=("timestamp",), tags=_tags("name", "tags"))
INFLUX = Layout(records=(), value=("fields",), time=("time",), tags=_tags("measurement", "tags"))
KEPWARE = Layout(name=("id",), value=("v",), time=("t",))
OPC_UA = Layout(value=("Payload",), time=("Timestamp",), tags=_tags("PublisherId", "DataSetWriterId"))
THINGSBOARD = Layout(value=("values",), time=("ts",))
RTL_433 = Layout(time=("time",), tags=_tags("model", "channel", "id"))
# The keys that a record must have, and those that it may have. Any other key could hold a measurement.
KNOWN: tuple[tuple[set[str], set[str] | None, Layout], ...] = (
    ({"name", "fields"}, {"tags", "timestamp"}, TELEGRAF),
    ({"id", "v", "t"}, {"q"}, KEPWARE),
    ({"DataSetWriterId", "Payload"}, None, OPC_UA),  # the others are headers
    ({"ts", "values"}, set(), THINGSBOARD),
)
ENVELOPES = (("metrics", TELEGRAF), ("values", KEPWARE), ("Messages", OPC_UA))


def recognize(document: Any) -> Layout:
    """Return the layout of *document*. An unknown shape is a single record without tags."""
    if isinstance(document, list):
        layout = _of_all(document)
        return layout if layout == Layout() else replace(layout, records=())
    if not isinstance(document, dict):
        return Layout()
    for key, layout in ENVELOPES:
        if isinstance(document.get(key), list) and _of_all(document[key]) is layout:
            return replace(layout, records=(key,))
    return _of_gateway(document) or _of_record(document)


def _of_gateway(document: dict[str, Any]) -> Layout | None:
    """Recognize an object whose only content is a list of records that name their sensors."""
    content = [key for key in document if key not in TIME_KEYS and key not in DEVICE_KEYS]
    if len(content) != 1 or not isinstance(document[content[0]], list):
        return None
    layout = _of_all(document[content[0]])
    outer = _of_record(document)
    if not layout.tags or len(document) != 1 + len(outer.tags) + bool(outer.time):
        return None
    if outer.time and layout.time not in (None, outer.time):
        return None
    tags = tuple(dict(outer.tags + layout.tags).items())
    return replace(layout, records=(content[0],), tags=tags, time=layout.time or outer.time)


def _of_all(records: list[Any]) -> Layout:
    """Return the layout that the records share, if they do."""
    layouts = {_of_record(record) if isinstance(record, dict) else Layout() for record in records}
    return layouts.pop() if len(layouts) == 1 else Layout()


def _of_record(record: dict[str, Any]) -> Layout:
    layout = _of_keys(tuple(record))
    if layout.value is not None:
        return layout
    # An object named `device` or `sensor` may hold measurements.
    tags = tuple(tag for tag in layout.tags if not isinstance(record.get(tag[0]), dict | list))
    if not tags and isinstance(name := record.get("id"), str) and NAME.fullmatch(name):
        tags = _tags("id")
    if tags and len(record) <= len(tags) + 1 and record.keys() <= {*dict(tags), *(layout.time or ())}:
        tags = ()  # in {"sensor": 512}, that is the measurement
    return layout if tags == layout.tags else replace(layout, tags=tags)


@lru_cache(maxsize=64)
def _of_keys(keys: tuple[str, ...]) -> Layout:
    present = set(keys)
    for required, optional, layout in KNOWN:
        if required <= present and (optional is None or present <= required | optional):
            return layout
    if "id" in present and present & RTL_433_SIGNS:
        return RTL_433
    time = next(((key,) for key in TIME_KEYS if key in present), None)
    return Layout(time=time, tags=_tags(*(key for key in DEVICE_KEYS if key in present)))
