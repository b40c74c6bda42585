"""Recognize the layout of a JSON payload by its structure and the words in its keys, for `format = "auto"`.

Only clear shapes are recognized here, from one message. `findings` looks at all messages for the others.
"""

from __future__ import annotations

import re
from dataclasses import replace
from datetime import UTC
from functools import lru_cache
from typing import Any, NamedTuple

from spark.silver.layout import Layout
from spark.silver.paths import Path
from spark.silver.times import has_zone, parse_time

TIME_KEYS = ("timestamp", "Timestamp", "ts", "time", "Time", "tst", "received_at", "last_seen")
# Where one of these keys is present, it is enough to identify the device.
DEVICE_KEYS: tuple[str, ...] = ("device_id", "deviceId", "sensor_id", "sensorId", "devEUI", "dev_eui")
DEVICE_KEYS += ("device", "sensor", "mac")
MAX_KEY_CHARACTERS = 64
MAX_LIST_DEPTH = 3

# These patterns match a key as `words` spells it.
IDENTITY_KEY = re.compile(
    r"(\w+ )*(dev|device|sensor|node|meter|station|machine|asset|equipment|thing|probe|slave|unit|tag|beacon"
    r"|vehicle|tracker|inverter|serial|mac) ?(id|uid|uuid|eui|sn|serial|no|nr|number|name|addr|address)"
    r"|idx|from|serial|sn|imei|eui|mac|node|device"
)
VALUE_KEY = re.compile(r"((num|numeric|int|float|double|bool|str|string|raw) )?(value|val)|v|reading")
NAME_KEY = re.compile(
    r"(\w+ )?(name|tag|metric|measurement|variable|parameter|param|quantity|register|channel|sensor)"
    r"|(point|signal|item|metric|variable|parameter|channel) id|key|point|signal|item|label|property|address"
    r"|path|obis|(sensor |measurement )?type"
)
DATA_TYPE = re.compile(r"(?i)u?(int|float)\d*|integer|long|double|real|number|numeric|bool(ean)?|string")
# A plain `id` often numbers the message, so it counts only if it reads like "fridge-2" or a MAC address.
NAME = re.compile(r"(?!.*[0-9a-fA-F]{8})[^\W\d][^\d]{1,39}\d{0,2}|[0-9a-fA-F]{2}(:[0-9a-fA-F]{2}){5}")
RTL_433_READINGS = frozenset({"temperature_C", "temperature_F", "battery_ok"})
RTL_433_KEY = re.compile(
    r"time|mic|channel|protocol|humidity|moisture|\w+_(C|F|mm|in|[hk]Pa|PSI|deg|km_h|m_s)"
)


def _tags(*keys: str) -> tuple[tuple[str, Path], ...]:
    return tuple((key, (key,)) for key in keys)


PLAIN = Layout()
TELEGRAF = Layout(value=("fields",), time=("timestamp",), tags=_tags("name", "tags"))
INFLUX = Layout(records=(), value=("fields",), time=("time",), tags=_tags("measurement", "tags"))
KEPWARE = Layout(name=("id",), value=("v",), time=("t",))
OPC_UA = Layout(value=("Payload",), time=("Timestamp",), tags=_tags("PublisherId", "DataSetWriterId"))
OPC_UA_HEADERS = {"DataSetWriterId", "DataSetWriterName", "PublisherId", "WriterGroupName", "SequenceNumber"}
OPC_UA_HEADERS |= {"MetaDataVersion", "MinorVersion", "Timestamp", "Status", "MessageType"}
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


class Keys(NamedTuple):
    """What the keys of a record suggest, whatever their values are."""

    layout: Layout  # a known one, or else only the time
    devices: tuple[str, ...] = ()
    identities: tuple[str, ...] = ()
    names: tuple[str, ...] = ()  # of the value; empty if there is none
    value: str | None = None


@lru_cache(maxsize=4096)
def words(key: str) -> str:
    """Return "node id" for `NodeId`, `node_id` and `nodeID`."""
    return " ".join(re.findall(r"[A-Z]+(?![a-z])|[A-Z]?[a-z]+|\d+", key[-MAX_KEY_CHARACTERS:])).lower()


def recognize(document: Any) -> Layout:
    """Return the layout of *document*. An unknown shape is a single record without tags."""
    if isinstance(document, list):
        layout = _of_all(document)
        return layout if layout == PLAIN else replace(layout, records=())
    if not isinstance(document, dict):
        return PLAIN
    outer = _of_record(document)
    if not (found := _lists(document, ())):
        return outer
    lists = {path: (items, _of_all(items)) for path, items in found}
    for key, known in ENVELOPES:
        if (key,) in lists and lists[key,][1] is known:
            return replace(known, records=(key,))
    if outer.value is not None:
        return outer
    layouts = {layout for _, layout in lists.values()}
    is_only_lists = all((key,) in lists or item == [] for key, item in document.items())
    if is_only_lists and layouts == {THINGSBOARD}:
        return replace(THINGSBOARD, records=(), key="device")
    for path, (items, layout) in lists.items():
        is_alone = len(path) == 1 and len(document) == 1 + len(outer.tags) + bool(outer.time)
        is_whole = is_alone and (not outer.time or layout.time in (None, outer.time))
        has_names = layout.tags and any(_of_keys(tuple(item)).value for item in items)
        if has_names or (is_whole and (layout.tags or (outer.tags and _has_times(items, layout)))):
            tags = tuple(dict(outer.tags + layout.tags).items())
            return replace(layout, records=path, tags=tags, time=layout.time or outer.time, rest=not is_whole)
    if is_only_lists and len(layouts) == 1 and all(_has_times(*each) for each in lists.values()):
        return replace(layouts.pop(), records=(), key="key")
    return outer


def _lists(parent: dict[str, Any], path: Path) -> list[tuple[Path, list[Any]]]:
    """Return the lists of objects in *parent*, with their paths."""
    found = []
    for key, item in parent.items():
        if type(item) is list and item and isinstance(item[0], dict):
            found.append(((*path, key), item))
        elif type(item) is dict and len(path) + 1 < MAX_LIST_DEPTH:
            found += _lists(item, (*path, key))
    return found


def _is_time(value: Any) -> bool:
    return (not isinstance(value, str) or has_zone(value)) and parse_time(value, "iso", UTC) is not None


def _has_times(records: list[Any], layout: Layout) -> bool:
    return layout.time is not None and _is_time(records[0].get(layout.time[0]))


def _of_all(records: list[Any]) -> Layout:
    """Return the layout that the records share, if they do. Some may lack a value, as after a read error."""
    if not records or not all(isinstance(record, dict) for record in records):
        return PLAIN
    layouts = dict.fromkeys(_of_record(record, in_list=True) for record in records)
    if OPC_UA in layouts and all("DataSetWriterId" in each or "Payload" not in each for each in records):
        return OPC_UA  # a keep-alive has only headers
    fullest = max(layouts, key=lambda layout: (len(layout.tags), bool(layout.time)))
    if len(layouts) == 1:
        return fullest
    is_named = fullest.value is None and any(all(key in each for each in records) for key, _ in fullest.tags)
    return fullest if is_named else PLAIN


def _of_record(record: dict[str, Any], in_list: bool = False) -> Layout:
    keys = _of_keys(tuple(record))
    layout = keys.layout
    if layout.value is not None:
        return layout
    if layout is RTL_433 or ("model" in record and isinstance(record.get("id"), str)):
        layout = RTL_433
        tags = [key for key, _ in layout.tags if not isinstance(record.get(key), dict | list)]
    else:
        tags = _sensor_keys(record, keys, in_list)
    value = record[keys.value] if keys.value else None
    if layout.time is None and keys.value and isinstance(value, dict) and "SourceTimestamp" in value:
        layout = replace(layout, time=(keys.value, "SourceTimestamp"))  # an OPC UA DataValue
    if not tags or (len(record) <= len(tags) + 1 and record.keys() <= {*tags, *TIME_KEYS}):
        return replace(layout, tags=()) if layout.tags else layout  # in {"device": 5}, that is the reading
    return _tagged(layout.time, *tags)


@lru_cache(maxsize=256)
def _tagged(time: Path | None, *keys: str) -> Layout:
    return Layout(time=time, tags=_tags(*keys))


def _sensor_keys(record: dict[str, Any], keys: Keys, in_list: bool) -> list[str]:
    """Return the keys whose values say which sensor or quantity the record is about."""
    # An object named `device` may hold measurements, and a number named `sensor` usually is one.
    found = [key for key in keys.devices if not isinstance(record[key], dict | list)]
    if "sensor" in found and not isinstance(record["sensor"], str):
        is_label = type(record["sensor"]) is int and (in_list or keys.value is not None)
        found = found if is_label else [key for key in found if key != "sensor"]
    if not found and isinstance(name := record.get("id"), str) and NAME.fullmatch(name):
        found = ["id"]
    for key in keys.identities if keys.value or not found else ():
        if type(record[key]) in (str, int) and (key.lower() != "from" or _is_sender(record, record[key])):
            found.append(key)
    for key in keys.names:
        name = record[key]
        is_number = type(name) is int and words(key).endswith(("id", "register", "channel", "address"))
        if is_number or (isinstance(name, str) and not DATA_TYPE.fullmatch(name)):
            found.append(key)
    return list(dict.fromkeys(found))


def _is_sender(record: dict[str, Any], origin: str | int) -> bool:
    """Return False if `from` seems to start a period or a change, as in {"from": "idle", "to": "busy"}."""
    if isinstance(origin, str) and parse_time(origin, "iso", UTC) is not None:
        return False
    return "payload" in record or not any(key.lower() in ("to", "until", "till") for key in record)


@lru_cache(maxsize=256)
def _of_keys(keys: tuple[str, ...]) -> Keys:
    present = set(keys)
    if "DataSetWriterId" in present and present <= OPC_UA_HEADERS:
        return Keys(OPC_UA)
    for required, optional, layout in KNOWN:
        if required <= present and (optional is None or present <= required | optional):
            return Keys(layout)
    is_radio = present & RTL_433_READINGS or ("model" in present and any(map(RTL_433_KEY.fullmatch, keys)))
    if "id" in present and is_radio:
        return Keys(RTL_433)
    spelled = {key: words(key) for key in sorted(keys)}
    value = next((key for key, text in spelled.items() if VALUE_KEY.fullmatch(text)), None)
    return Keys(
        Layout(time=next(((key,) for key in TIME_KEYS if key in present), None)),
        devices=tuple(key for key in DEVICE_KEYS if key in present),
        identities=tuple(key for key, text in spelled.items() if IDENTITY_KEY.fullmatch(text)),
        names=tuple(key for key, text in spelled.items() if value and NAME_KEY.fullmatch(text)),
        value=value,
    )
