"""Qualities, fault values, time patterns and the series of nested payloads, without a JVM."""

import pytest

from spark.errors import Refused
from spark.silver.messages import check_rules, points_of
from spark.silver.rules import DEFAULT, RulesError, load_rules, rules_of, with_zone
from tests.spark.decoding import NOON, RULE, SECOND, decode, decoded

NOW = NOON // SECOND
BAD = 0x8000_0000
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
        (AUTO, {"Status": BAD, "a": 0, "b": {"c": [0]}, "error": "timeout"}, ["a", "b.c[0]"]),
        (AUTO, {"Quality": 0x4090_0500, "a": 0}, ["a"]),
        (AUTO, [{"ts": NOW, "Status": BAD, "a": 0}, {"ts": NOW, "b": 1}], ["a"]),
        ({}, {"a": {"status_code": BAD, "t": 0}, "b": {"t": 1}, "c": 1}, ["a.t"]),
        ({}, {"status": BAD, "a": [{"status": 0, "t": 1}, {"t": 0}]}, ["a[1].t"]),
        ({"format": "csv", "columns": ["status", "a"]}, f"{BAD},0", ["a"]),
        *(({}, {"status": each, "a": 1}, []) for each in (BAD + 1, 0xFFFF_FFFF, BAD + 0.5, BAD << 1, NOW)),
        (AUTO, {"bytes": BAD, "a": 1}, []),
        (AUTO, [{"n": "status", "v": BAD}, {"n": "a", "v": 1}], []),
        ({"meters": {"status": "gauge"}}, {"status": BAD, "a": 1}, []),
        (ZERO_IS_GOOD, {"status": BAD, "a": 43, "q": 0}, []),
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
        {"repeats": True},
        *({"meters": each} for each in ("sum", ["a"], {"a": {"b": "total"}})),
        *({"max_per_hour": each, "meters": "total"} for each in (0, -1, True, "3", [3], 1e999, {"a": {}})),
        *({"max_per_hour": each, "meters": {"a": "counter"}} for each in (3, {"a": 3}, {"b": 3})),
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
    zones = [rules[name].event_time.zone for name in ("a", "b")]
    assert zones == ["Asia/Tokyo", "+03:00"]


@pytest.mark.parametrize("topic", ["tele/plug/SENSOR", "tele/plug/STATE", "unknown"])
@pytest.mark.parametrize(
    ("zone", "stated", "age"),
    [
        (None, "06:59:58", None),
        (None, "12:59:58", None),
        (None, "06:59:58-05:00", 2),
        ("America/New_York", "06:59:58", 2),
        ("America/New_York", "04:50:00", 7800),  # sent late
        ("America/New_York", "12:59:58", None),  # a device that is still on +01:00
        ("Europe/Athens", "12:59:58", None),
        ("Asia/Kolkata", "12:59:58", None),
        ("Europe/Athens", "11:00:00Z", 3600),
    ],
)
def test_a_local_time_counts_only_in_a_zone_that_fits(topic, zone, stated, age):
    points = decoded({"Time": f"2026-11-27T{stated}", "t": 1}, *load_rules(DEFAULT, zone), topic=topic)
    assert points[-1] == (topic, "t", 1, age and NOW - age)


@pytest.mark.parametrize("keys", [{"records": {"time": "t"}}, {"records": {}, "event_time": {"path": "t"}}])
@pytest.mark.parametrize(("zone", "ages"), [(None, [7200, 600]), ("+01:00", [10_800, 4200])])
def test_a_time_that_a_users_rule_names_is_in_the_given_zone_or_utc(keys, zone, ages):
    [rule] = rules_of({"rule": [RULE | keys]})
    upload = [{"t": "2026-11-27T10:00:00", "e": 1}, {"t": "2026-11-27T11:50:00", "e": 2}]
    points = decoded(upload, with_zone(rule, zone) if zone else rule)
    assert [point[-1] for point in points] == [NOW - age for age in ages]


def test_a_copy_of_a_built_in_rule_guesses_no_zone(tmp_path):
    (tmp_path / "r.toml").write_text(DEFAULT.read_text().replace("tasmota", "mine"))
    for zone, time in ((None, None), ("-05:00", NOW)):
        rules = load_rules(tmp_path / "r.toml", zone)
        assert decoded({"Time": "2026-11-27T07:00:00"}, *rules, topic="tele/a/SENSOR")[0][-1] == time


@pytest.mark.parametrize(
    ("payload", "keys", "time"),
    [
        ({"timestamp": 1_780_000_000, "t": 1}, {}, None),
        ({"time": "1780000000", "t": 1}, {}, None),
        ({"ts": NOW - 7 * 86_400, "t": 1}, {}, NOW - 7 * 86_400),
        ({"ts": "2026-05-28T20:26:40Z", "t": 1}, {}, 1_780_000_000),
        ([{"ts": 1_780_000_000, "t": 1}], {}, 1_780_000_000),
        ({"ts": 1_780_000_000_000, "values": {"t": 1}}, {}, 1_780_000_000),
        ({"ts": 1_780_000_000, "t": 1}, {"clock": "device"}, 1_780_000_000),
        ({"ts": 1_780_000_000, "t": 1}, {"event_time": {"path": "ts"}}, 1_780_000_000),
    ],
)
def test_a_number_that_may_be_an_uptime_is_no_date(payload, keys, time):
    [row] = decode([("t", payload)], RULE | {"format": "auto"} | keys)
    point = points_of(row)[-1]
    assert (point["event_time"] and point["event_time"].timestamp()) == time
    assert ("_unread_time" in point["tags"]) == (time is None)


@pytest.mark.parametrize("ts", [NOW, "2026-11-27T12:00:00Z"])
def test_a_position_of_a_fleet_keeps_all_fields(ts):
    fields = {"lat": 52.5, "lon": 13.4, "speed": 51, "fuel": 63.2}
    points = decoded({"ts": ts} | fields, topic="fleet/eu/truck1/position")
    assert [point[1:] for point in points] == [(*each, NOW) for each in fields.items()]


@pytest.mark.parametrize("zone", ["BST", "AST", "IST"])
def test_an_ambiguous_abbreviation_of_a_zone_is_refused(zone):
    advice = f"unknown time zone '{zone}': write Europe/Berlin or"
    with pytest.raises(Refused, match=advice):
        load_rules(DEFAULT, zone)
    with pytest.raises(Refused, match=f"rule r: {advice}"):
        check_rules(rules_of({"rule": [RULE | {"event_time": {"path": "t", "zone": zone}}]}))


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


def test_known_devices_declare_their_meters():
    [row] = decode([("tele/a/SENSOR", {"ENERGY": {"Total": 3, "Today": [1, 2], "Power": 9}})])
    assert [each["tags"].get("_meter") for each in points_of(row)] == ["total", "counter", "counter", None]


@pytest.mark.parametrize(
    ("topic", "payload", "kinds"),
    [
        ("shellies/shellyplug-s-1/relay/0/energy", "600", ["counter"]),
        ("shellies/shellyplug-s-1/relay/0/power", "60", [None]),
        ("shellies/shellyem3-1/emeter/2/total_returned", "5.3", ["total"]),
        ("plug/status/switch:0", {"apower": 9, "aenergy": {"total": 1}}, [None, "counter"]),
        ("home/pm/status/pm1:0", {"ret_aenergy": {"total": 1, "by_minute": [2]}}, ["counter", "gauge"]),
        ("em/status/emdata:0", {"id": 0, "b_total_act_energy": 1, "total_act": 2}, [None, "total", "total"]),
        ("pro/events/rpc", {"params": {"ts": NOW, "switch:3": {"aenergy": {"total": 1}}}}, [None, "counter"]),
    ],
)
def test_shelly_declares_its_energy(topic, payload, kinds):
    [row] = decode([(topic, payload)])
    assert [each["tags"].get("_meter") for each in points_of(row)] == kinds


def test_other_device_on_a_topic_like_shellys_keeps_its_tags():
    [row] = decode([("app/events/rpc", {"device": "a", "latency": 3})])
    assert [each["tags"]["device"] for each in points_of(row)] == ["a"]


@pytest.mark.parametrize(("rates", "of_b"), [(3, "3.0"), ({"a": 3}, None)])
def test_a_rate_marks_only_totals(rates, of_b):
    rule = RULE | {"meters": {"a": "total", "b": "total", "c": "counter"}, "max_per_hour": rates}
    [row] = decode([("t", {"a": [1], "b": 1, "c": 1})], rule)
    assert [each["tags"].get("_max_per_hour") for each in points_of(row)] == ["3.0", of_b, None]


def test_a_record_keeps_its_checksum_in_another_message():
    first, second = ({"ts": NOW, "seq": seq, "pieces": 1} for seq in (1, 2))
    alone, both = decode([("t", first), ("t", [first, second])])
    assert [each["record"] == alone["groups"][0]["record"] for each in both["groups"]] == [True, False]


@pytest.mark.parametrize("domain", ["sensor", "binary_sensor", "light", "climate"])
def test_json_of_home_assistant_gives_numbers(domain):
    topic = f"homeassistant/{domain}/room/state"
    assert decoded({"t": 23.2, "state": "ON"}, topic=topic) == [
        (topic, "t", 23.2, None),
        (topic, "state", 1, None),
    ]
    assert decoded("{broken", topic=topic) == [(topic, "value", "{broken", None)]


def test_sparkplug_hosts_stay_apart():
    assert decoded("ONLINE", topic="spBv1.0/STATE/a")[0][0] == "spBv1.0/STATE/a"
