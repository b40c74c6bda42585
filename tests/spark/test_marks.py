"""Qualities, fault values, time patterns and the series of nested payloads, without a JVM."""

import json
import tomllib

import pytest

from spark.silver.doubts import advice, find_doubts
from spark.silver.messages import points_of
from spark.silver.rules import RulesError, load_rules, rules_of
from tests.spark.decoding import NOON, RULE, SECOND, decode, decoded

NOW = NOON // SECOND
AUTO = {"format": "auto"}
ZERO_IS_GOOD = {"quality": {"path": "q", "good": [0]}}


def opc_ua(**values):
    return {"Messages": [{"DataSetWriterId": 1, "Timestamp": "2026-11-27T12:00:00Z", "Payload": values}]}


@pytest.mark.parametrize(
    ("keys", "payload", "left_out"),
    [
        (AUTO, {"values": [{"id": name, "v": 0, "q": name == "b", "t": NOW} for name in "ab"]}, ["a"]),
        (AUTO, {"Value": 0, "StatusCode": {"Symbol": "BadCommunicationError"}}, ["Value"]),
        ({}, {"Value": 0, "StatusCode": 200}, []),
        (AUTO, opc_ua(a={"Value": 0, "Status": 0x8005_0000}, b={"Value": 1}), ["a.Value"]),
        (AUTO, opc_ua(a={"Value": [0], "StatusCode": {"Code": 0x4000_0000}}), ["a.Value[0]"]),
        (ZERO_IS_GOOD, {"a": 43, "q": "0"}, []),
        (ZERO_IS_GOOD, {"a": 43}, []),
        (ZERO_IS_GOOD, {"a": 43, "q": False}, ["a", "q"]),
        (ZERO_IS_GOOD | {"records": {"name": "n", "value": "x"}}, [{"n": "a", "x": 1, "q": 8}], ["a"]),
        ({"format": "influx", "quality": {"path": "tags.q", "good": [192]}}, "m,q=192 a=1\nm,q=0 b=1", ["b"]),
        ({"faults": [-127, "ERR"]}, {"a": -127.0, "b": 20, "c": "ERR"}, ["a", "c"]),
        ({"faults": {"t": [85]}}, {"t": 85, "humidity": 85}, ["t"]),
        ({"format": "number", "faults": [-127]}, "-127.00", ["value"]),
    ],
)
def test_bad_points_are_marked(keys, payload, left_out):
    for row in decode([("t", payload)] * 2, RULE | keys):
        marks = {each["field"]: each["tags"].get("_quality", "good") for each in points_of(row)}
        assert marks and [field for field, mark in marks.items() if mark != "good"] == left_out


@pytest.mark.parametrize(
    "keys",
    [
        {"clock": "mine"},
        *({"quality": each} for each in ("q", {"path": "q"}, {"path": "q", "good": []})),
        *({"faults": each} for each in (-127, {"a": {"b": [1]}})),
        *({"event_time": {"path": "t", "pattern": each}} for each in ("dd.MM.yyyy", "%H:%M", "%d%d", 5)),
    ],
)
def test_invalid_keys_are_named(keys):
    with pytest.raises(RulesError, match=f"rule r: {next(iter(keys))}"):
        rules_of({"rule": [RULE | keys]})


def test_the_zone_option_yields_to_the_zone_of_a_users_rule(tmp_path):
    rule = '[[rule]]\nname="{0}"\nfilter="{0}"\nformat="json"\nevent_time={{path="t"{1}}}\n'.format
    (tmp_path / "r.toml").write_text("builtin=true\n" + rule("a", ',zone="Asia/Tokyo"') + rule("b", ""))
    rules = {each.name: each for each in load_rules(tmp_path / "r.toml", "+03:00")}
    zones = [rules[name].event_time.zone for name in ("a", "b", "tasmota_sensor")]
    assert zones == ["Asia/Tokyo", "+03:00", "+03:00"]


def test_an_opc_ua_value_keeps_its_name_and_source_time_beside_a_keep_alive():
    payload = opc_ua(t={"Value": 20, "SourceTimestamp": "2026-11-27T11:59:00Z"})
    keep_alive = {"DataSetWriterId": 2, "MessageType": "ua-keepalive", "SequenceNumber": 7}
    payload["Messages"].append(keep_alive)
    assert decoded(payload)[0] == ("t DataSetWriterId=1", "t.Value", 20, NOW - 60)
    assert decoded({"Messages": [keep_alive]}) == []


@pytest.mark.parametrize(
    ("records", "payload"),
    [
        ({"name": "n", "value": "x"}, [[{"n": "a", "x": 1}], [], [{"n": "b", "x": 2}]]),
        ({"name": "[0]", "value": "[1]"}, [["a", 1], ["b", 2]]),
    ],
)
def test_records_in_a_list_of_lists(records, payload):
    assert decoded(payload, RULE | {"records": records}) == [("t", "a", 1, None), ("t", "b", 2, None)]


@pytest.mark.parametrize(
    ("payloads", "expected"),
    [
        (
            [{"uplink_message": {"room": "ab"[n % 2], "t": (20, -18)[n % 2] + n / 50}} for n in range(24)],
            {(f"t uplink_message.room={room}", "uplink_message.t", None) for room in "ab"},
        ),
        (
            [{"deviceInfo": {"devEui": "0a"}, "devAddr": f"7a0{n}", "object": {"v": 3.9}} for n in range(2)],
            {("t deviceInfo.devEui=0a", "object.v", None)},
        ),
        (
            [{"battery": 3.1, "samples": [{"ts": NOW, "t": 22}, {"ts": NOW - 60, "t": 21}]}],
            {("t", "t", NOW), ("t", "t", NOW - 60), ("t", "battery", None)},
        ),
    ],
)
def test_a_doubt_gives_one_series_for_each_quantity(payloads, expected):
    [doubt] = advice(find_doubts("t", [*map(json.dumps, payloads)]))
    points = [
        each for payload in payloads for each in decoded(payload, *tomllib.loads(doubt["rule"])["rule"])
    ]
    assert {
        (name, field, time) for name, field, value, time in points if isinstance(value, float)
    } == expected


@pytest.mark.parametrize(
    ("step", "values", "words", "keys"),
    [
        (60, [50000, 50001, 0, 50003, 50004], "lower the minimum", {"faults": {"v": [0]}}),
        (60, [123, 128, 0, 5, 9, 12], "", {}),  # a real reset
        (60, [90, 100, 0, 120, 80, 110], "", {}),  # not a meter
        (0, [20, 21, 20, 21, 20, 25, 20], "stands still", {"clock": "arrival"}),
        (0, [20] * 7, "", {}),  # real repeats
    ],
)
def test_a_dip_of_a_meter_or_a_stuck_clock_raises_a_doubt(step, values, words, keys):
    doubts = find_doubts("t", [json.dumps({"ts": NOW + n * step, "v": v}) for n, v in enumerate(values)])
    suggested = AUTO | {"fallback": "text"} | keys
    assert [tomllib.loads(doubt.settings) for doubt in doubts] == ([suggested] if keys else [])
    assert all(words in doubt.message for doubt in doubts)
