"""The points that payloads become."""

import json
import tomllib
from datetime import UTC, datetime
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from spark.silver.messages import points_of
from tests.project.manual import blocks_under, section
from tests.spark.decoding import NOT_UTF_8, RULE, SPARKPLUG, decode, results, sparkplug

MISFIT = "JSON that does not fit the schema"
TRAILING = "more data after the JSON document"
LARGE = {f"k{n}": n for n in range(1001)}
INFERRED = [
    ("1", {"value": 1}),
    ('{"Temp":1}', {"Temp": 1}),
    ('{"temp":2}', {"temp": 2}),
    ('{"color":"red"}', {"color": "red"}),
    ('{"color":{"x":0.3}}', {"color.x": 0.3}),
    ('{"alarm":"none"}', {"alarm": "none"}),
    ('{"alarm":true}', {"alarm": 1}),
    ('{"t":1,"z":null,"e":{},"l":[]}', {"t": 1}),
    (json.dumps(LARGE), LARGE),
    ('{"t":1.5,"hum":40}', {"t": 1.5, "hum": 40}),
    ('{"v":1}\n{"v":2}\n', TRAILING),
    ('{"v":5}garbage', TRAILING),
    ('{"k":1,"k":2,"only":3}', {"k": 2, "only": 3}),
    ("{'v': 1, 'fresh': 'a \"nan\"'}", {"v": 1, "fresh": 'a "nan"'}),
    (
        '{"Id":["01144E9731","0316E2","316E2","007"]}',
        {"Id[0]": "01144E9731", "Id[1]": "0316E2", "Id[2]": "316E2", "Id[3]": "007"},
    ),
    ('{"s":"12","f":"-1.5e3"}', {"s": (12, "12"), "f": (-1500, "-1.5e3")}),
    ('{"iccid":89490200001234567891}', {"iccid": (8.949020000123457e19, "89490200001234567891")}),
    ('{"v":1' + "0" * 400 + "}", {"v": "1" + "0" * 400}),
    ('{"a.b":1,"a":{"b":2}}', {"`a.b`": 1, "a.b": 2}),
    ('{"pm2.5":1}', {"pm2.5": 1}),
    ('{"v":NaN,"h":40}', {"v": "NaN", "h": 40}),
    ('{"v":nan,"w":-inf,"s":"it\'s nan"}', {"v": "NaN", "w": "-Infinity", "s": "it's nan"}),
    ('\ufeff{"v":1}\r\n\0', {"v": 1}),
    ('[{"v":1},{"v":2}]', {"[0].v": 1, "[1].v": 2}),
    ('[{"bn":"d:","bv":10,"n":"a","v":1},{"n":"b","vb":true}]', {"d:a": 11, "d:b": 1}),
    ('{"Power":[10,20],"rx":[{"rssi":-35}]}', {"Power[0]": 10, "Power[1]": 20, "rx[0].rssi": -35}),
    (r'{"s":"\ud83c\udfed"}', {"s": "🏭"}),
    (r'{"s":"\ud83c"}', "not JSON"),
    (b"\xff\xfe{}", NOT_UTF_8),
    ("", "empty"),
    (" ", "not JSON"),
    ('{"v":', "not JSON"),
    ("[" * 100_000, "not JSON"),
    ('{"v":1,"a":' * 100 + "1" + "}" * 100, "nested more than 64 levels deep"),
    (json.dumps({"k" * 2000: [1]}), "field name longer than 1024 characters"),
    (json.dumps({"v": [0] * 200_001}), "more than 200000 values"),
]


def all_points(rows):
    return [point for row in rows for point in points_of(row)]


@pytest.mark.parametrize(("order", "batch_size"), [(1, 100), (-1, 100), (1, 1)])
def test_points_depend_only_on_their_message(order, batch_size):
    cases = INFERRED[::order]
    for start in range(0, len(cases), batch_size):
        batch = cases[start : start + batch_size]
        rows = decode([("t", payload) for payload, _ in batch], RULE)
        assert results(rows) == [expected for _, expected in batch]


@pytest.mark.parametrize(
    ("rule", "payload", "expected"),
    [
        ({"schema": "d DECIMAL(6,1)"}, '{"d":"21,5"}', MISFIT),
        ({"schema": "d DECIMAL(6,1)"}, '{"d":21.5}', {"d": 21.5}),
        ({"schema": "d DECIMAL(6,1)"}, '{"d":123456}', MISFIT),
        (
            {"schema": "d DECIMAL(30,20)"},
            '{"d":1.00000000000000000001}',
            {"d": (1, "1.00000000000000000001")},
        ),
        ({"schema": "t DOUBLE"}, '{"T":21.5}', "no declared field is present"),
        ({"schema": "t DOUBLE"}, '{"t":null}', {}),
        ({"schema": "t DOUBLE"}, "[1]", MISFIT),
        ({"schema": "t DOUBLE, n INT"}, '{"t":"21.5","n":3.0,"other":1}', {"t": 21.5, "n": 3}),
        ({"schema": "t DOUBLE, n INT"}, '{"t":1,"n":nan}', {"t": 1}),
        *(({"schema": "n INT"}, f'{{"n":{value}}}', MISFIT) for value in ("3.5", "true", "1e999", 2**31)),
        ({"schema": "ts TIMESTAMP"}, '{"ts":1798150000000}', {"ts": "2026-12-24 22:06:40"}),
        ({"schema": "d DATE, b BINARY"}, '{"d":"2026-07-01","b":"AQ=="}', {"d": "2026-07-01", "b": "AQ=="}),
        ({"schema": "d DATE"}, '{"d":5}', MISFIT),
        ({"schema": "m MAP<STRING, INT>"}, '{"m":{"x":3}}', {"m.x": 3}),
        ({"max_bytes": 3}, "1234", "more than 3 bytes"),
        ({"format": "number"}, "\ufeff 21.5\0", {"value": 21.5}),
        *(({"format": "number"}, text, "not a number") for text in ("NaN", "1e999", "1_0", "21,5")),
        ({"format": "boolean"}, "\ufeffOFF\r\n", {"value": 0}),
        ({"format": "boolean"}, "maybe", "neither true nor false"),
        ({"format": "text"}, "\ufeffgrößer\r\n\0", {"value": "größer"}),
        ({"format": "raw"}, b"\xff", {"value": "/w=="}),
    ],
)
def test_declared_types_and_formats(rule, payload, expected):
    assert results(decode([("t", payload)], RULE | rule)) == [expected]


def test_truncated_payload_is_quarantined_with_its_first_bytes():
    [row] = decode([("t", "1" * 300)], RULE, size=301)
    assert row["reason"] == "truncated by message_log.max_payload"
    assert (row["rule"], row["size"], row["head"]) == ("r", 301, b"1" * 256)


def test_empty_retained_payload_is_a_removal():
    assert results(decode([("t", "")], RULE, retain=True)) == [{}]


def test_examples_in_the_guide():
    docs = Path(__file__).parents[2] / "docs"
    points = section(docs / "reference/decoding-rules.md", "Points")
    [rule_file] = blocks_under(docs / "analytics/spark-decoding.md", "Write a decoding rule", "toml")
    lines = points.partition("| JSON payload")[2].partition("\n\n")[0].splitlines()[2:]
    examples = [[cell.strip(" `") or None for cell in line.split("|")[1:-1]] for line in lines]
    rules = tomllib.loads(rule_file)["rule"]
    rows = decode([("plant/oven", example[0]) for example in examples], *rules)
    found = [(point["field"], point["number"], point["text"]) for point in all_points(rows)]
    assert found == [(field, number and float(number), text) for _, field, number, text in examples] != []


def test_default_rules():
    sensor = {"domain": "sensor", "entity": "x"}
    discovery = {"component": "sensor", "id": "t"}
    cases = [
        ("homeassistant/sensor/x/state", "21.5", {"value": 21.5}, sensor),
        ("homeassistant/sensor/x/state", "charging", {"value": "charging"}, sensor),
        (
            "homeassistant/light/x/state",
            "unavailable",
            {"value": "unavailable"},
            sensor | {"domain": "light"},
        ),
        ("homeassistant/sensor/t/config", '{"a":1}', {"a": 1}, discovery),
        ("homeassistant/sensor/0x01/t/config", '{"a":1}', {"a": 1}, discovery | {"node_id": "0x01"}),
        ("zigbee2mqtt/hall/availability", "online", {"state": "online"}, {"device": "hall"}),
        ("zigbee2mqtt/a/b/availability", '{"state":"online"}', {"state": "online"}, {"device": "a/b"}),
        ("zigbee2mqtt/kitchen/ceiling", '{"a":1}', {"a": 1}, {"device": "kitchen/ceiling"}),
        ("zigbee2mqtt/hall/set", '{"a":1}', {"value": '{"a":1}'}, {}),
    ]
    rows = decode([*(case[:2] for case in cases), ("homeassistant/sensor/t/config", "")])
    assert results(rows) == [*(case[2] for case in cases), {}]
    assert [point["tags"] for point in all_points(rows)] == [case[3] for case in cases]


def clock_times(rows):
    return [row["event_time"] and row["event_time"].time().isoformat() for row in rows]


@pytest.mark.parametrize("unit", ["iso", "s", "ms"])
def test_event_times(unit):
    noon = int(datetime(2026, 7, 1, 12, tzinfo=UTC).timestamp())
    readable = [
        *("2026-07-01 12:00:00 UTC", "2026-07-01T14:00:00", "20260701T120000Z", "2026-07-01t12:00:00z"),
        *("2026-07-01T14:00:00+02:00[Europe/Berlin]", "2026-07-01T21:00[Asia/Tokyo]", "2026-182T12:00Z"),
        *("2026-07-01 21:00:00 Asia/Tokyo", "2026-07-01 13:00:00 +0100", "2026-07-01T12:00:00,0Z"),
        *("2026-W27-3T12:00Z", "2026-07-01T11:59:60Z", "2026-7-1 14:0:0", "2026-07-01 15:00:00 GMT+3"),
        *(noon, noon * 1000, noon * 10**6, noon * 10**9, str(noon), float(noon)),
    ]
    unreadable = ["13:00", "soon", "0000-01-01T00:00:00", "2026-07-01 12:00:00 BST", 9e30, [1], True]
    payloads = [json.dumps({"time": each}) for each in readable + unreadable]
    payloads.append('{"Time":"2020-01-01T00:00:00Z"}')
    rule = RULE | {"event_time": {"path": "time", "unit": unit, "zone": "Europe/Berlin"}}
    rows = decode([("t", payload) for payload in payloads], rule)
    found = [row["event_time"] and row["event_time"].timestamp() for row in rows]
    assert found == [noon] * len(readable) + [None] * (len(unreadable) + 1)
    assert sum(row["unreadable_times"] or 0 for row in rows) == len(unreadable)


def test_records_in_an_array_have_their_own_times():
    messages = [("t", '[{"at":1,"v":1},{"at":2.5,"v":2}]'), ("t", '[{"n":"v","v":3,"t":-60,"u":"Cel"}]')]
    rows = decode(messages, RULE | {"event_time": {"path": "at", "unit": "s"}})
    points = [point for point in all_points(rows) if point["field"] == "v"]
    assert clock_times(points) == ["00:00:01", "00:00:02.500000", "11:59:00"]
    assert points[2]["tags"] == {"unit": "Cel"}


def test_an_inferred_type_holds_the_values():
    rows = decode([("t", '{"n":1}'), ("t", '{"n":2.5,"s":"x"}'), ("t", "3")], RULE)
    assert [row["value_r"] for row in rows] == [{"n": 1.0, "s": None}, {"n": 2.5, "s": "x"}, None]
    assert [row["extra"] for row in rows] == [None, None, "3"]


KEYS = st.sampled_from(["a", "A", "a_2", "", "a.b", "`", "\0", "n", "v", "t"])
DOCUMENTS = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=3),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(KEYS, inner, max_size=3),
    max_leaves=8,
)


@settings(max_examples=30, deadline=None)
@given(documents=st.lists(DOCUMENTS, min_size=1, max_size=8))
def test_any_json_is_decoded(documents):
    rows = decode([("t", json.dumps(each)) for each in documents], RULE | {"event_time": {"path": "t"}})
    assert [row["reason"] for row in rows] == [None] * len(documents)


def test_sparkplug_data_takes_its_types_from_the_birth():
    data = [sparkplug("NDATA", "types data", edge) for edge in ("e", "other")]
    rows = decode([sparkplug("NBIRTH", "types birth"), *data], SPARKPLUG)
    expected = {f"INT{bits}": -7 for bits in (8, 16, 32, 64)} | {f"UINT{n}": 2**n - 1 for n in (8, 16, 32)}
    expected |= {"UINT64": (2.0**64, str(2**64 - 1)), "FLOAT": 0.5, "DOUBLE": 0.1, "BOOLEAN": 1}
    expected |= {"STRING": "größer", "BYTES": "AQ==", "INT16_ARRAY[0]": 3, "INT16_ARRAY[1]": -4}
    expected |= {"DOUBLE_ARRAY[0]": 0.1, "BOOLEAN_ARRAY[0]": 0, "BOOLEAN_ARRAY[1]": 1}
    expected |= {"STRING_ARRAY[0]": "a", "STRING_ARRAY[1]": "b"}
    assert results(rows) == [expected, expected, "a metric without a datatype or a BIRTH"]
    values = [row["value_plant"] for row in rows[:2]]
    assert [(value["seq"], value["seq_error"]) for value in values] == [(7, None), (8, None)]


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        *((name, [("p", 2.5, {})]) for name in ("deflate", "gzip", "empty name")),
        ("template", [("Motor/rpm", -900, {})]),
        ("command", [("p", 999, {"command": "true"})]),
        ("quality", [("p", 0, {"quality": "bad"}), ("p", 192, {}), ("p", 500, {"quality": "stale"})]),
        ("historical", [("p", 60, {"historical": "true"}), ("p", 30, {"historical": "true"})]),
    ],
)
def test_sparkplug_metrics(name, expected):
    messages = [sparkplug("NBIRTH", "birth"), sparkplug("NCMD" if name == "command" else "NDATA", name)]
    rows = points_of(decode(messages, SPARKPLUG)[1])
    assert [(row["field"], row["number"], row["tags"]) for row in rows] == expected
    assert clock_times(rows) == (
        ["11:00:00", "11:30:00"] if name == "historical" else ["12:00:00"] * len(rows)
    )


def test_sparkplug_devices_hosts_and_failures():
    cases = [
        (sparkplug("DBIRTH", "birth", "e/pump"), {"pump/p": 1, "pump/Motor/rpm": 0}),
        (sparkplug("DDATA", "gzip", "e/pump"), {"pump/p": 2.5}),
        (sparkplug("NDATA", "oversized"), "more than 10000 bytes after decompression"),
        (("spBv1.0/g/NBIRTH/e", b"\xff"), "not a Sparkplug B payload"),
        (sparkplug("DDATA", "gzip", "e/pump"), "alias 1 without a BIRTH"),
        (("spBv1.0/STATE/host", "ONLINE"), {"STATE": "ONLINE"}),
        (("spBv1.0", "x"), "not a Sparkplug B topic"),
    ]
    assert results(decode([message for message, _ in cases], SPARKPLUG)) == [
        expected for _, expected in cases
    ]
