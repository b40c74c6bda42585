"""Payloads without a rule file, rules for records and tags, other encodings, and changed rules."""

import gzip
import json
import random
from datetime import UTC, datetime

import cbor2
import msgpack
import pytest
from google.protobuf import descriptor_pb2, timestamp_pb2

from spark import explain
from spark.decode import Decoder, load_rules
from spark.errors import Refused
from spark.silver.rules import DEFAULT
from tests.spark.bronze import NOON, SECOND
from tests.spark.lake import Lake

RULE = {"name": "r", "filter": "#", "format": "json"}
T = NOON // 1000 - 60_000
EARLIER = NOON // SECOND - 60
KEPWARE = {"values": [{"id": "Oven.Temp", "v": 20, "t": T}, {"id": "Motor.Rpm", "v": 1450, "t": T}]}
OPC_UA = {"Messages": [{"DataSetWriterId": 3, "Timestamp": "2026-11-27T11:59:00Z", "Payload": {"p": 2}}]}
TELEGRAF = {"name": "cpu", "tags": {"host": "a b"}, "fields": {"load": 1}, "timestamp": EARLIER}
INFLUX = f'# note\r\nair\\ x,room=a t=20.5,n=3i,s="a, b",on=t {T}000000\r\nair,room=b t=-18\n'
INFLUX_POINTS = [
    *(
        ("t measurement='air x' room=a", *each, EARLIER)
        for each in {"t": 20.5, "n": 3, "s": "a, b", "on": 1}.items()
    ),
    ("t measurement=air room=b", "t", -18, None),
]
MIXED = ("[0].ts", "[0].values", "[1].a")
ONE = [("t", "a", 1, None)]


def decoded(folder, payload, *rules, topic="t", at=NOON):
    """Return the reason for quarantine, or the series, field, value and event second of each point."""
    lake = Lake(None, folder)
    lake.publish((topic, payload if isinstance(payload, str | bytes) else json.dumps(payload)), at=at)
    lake.decode(*rules)
    return lake.quarantined().get(0) or [
        (
            dict(row["tags"] or ()).get("_series", row["topic"]),
            row["field"],
            row["text"] if row["number"] is None else row["number"],
            row["event_time"] and row["event_time"].timestamp(),
        )
        for row in lake.rows("silver/points")
    ]


@pytest.mark.parametrize(
    ("payload", "points"),
    [
        ({"a": 1}, ONE),
        (gzip.compress(b'{"a":1}', mtime=0), ONE),
        (" +21.5\n", [("t", "value", 21.5, None)]),
        ("OFF", [("t", "value", 0, None)]),
        ("a = b", [("t", "value", "a = b", None)]),
        ([4, 5], [("t", "[0]", 4, None), ("t", "[1]", 5, None)]),
        ({"ts": T, "values": 1, "a": 2}, [("t", "values", 1, EARLIER), ("t", "a", 2, EARLIER)]),
        ([{"ts": 1, "values": 2}, {"a": 3}], [("t", name, n, None) for n, name in enumerate(MIXED, 1)]),
        ({"id": 5}, [("t", "id", 5, None)]),
        ({"id": "fridge-2", "a": 4}, [("t id=fridge-2", "a", 4, None)]),
        *(
            ({"id": number, "a": 4}, [("t", "id", number, None), ("t", "a", 4, None)])
            for number in ("msg-1234", "deadbeef", "f47ac10b-58cc", "x7Kq2pZ")
        ),
        ({"sensor": 512}, [("t", "sensor", 512, None)]),
        ({"sensor": 21.5, "ts": T}, [("t", "sensor", 21.5, EARLIER)]),
        ({"state": "ON", "mode": "heat"}, [("t", "state", 1, None), ("t", "mode", "heat", None)]),
        (
            {"mac": "m", "ts": T, "readings": [{"sensor": "a", "v": 1}, {"sensor": "b", "v": 2}]},
            [("t mac=m sensor=a", "v", 1, EARLIER), ("t mac=m sensor=b", "v", 2, EARLIER)],
        ),
        ({"sensor": {"t": 5}}, [("t", "sensor.t", 5, None)]),
        ({"id": 77, "temperature_C": -18}, [("t id=77", "temperature_C", -18, None)]),
        ({"time": "2026-11-27 12:59:00"}, [("t", "time", "2026-11-27 12:59:00", None)]),
        ({"lat": 60, "tst": EARLIER}, [("t", "lat", 60, EARLIER)]),
        (KEPWARE, [("t", "Oven.Temp", 20, EARLIER), ("t", "Motor.Rpm", 1450, EARLIER)]),
        (OPC_UA, [("t DataSetWriterId=3", "p", 2, EARLIER)]),
        (TELEGRAF, [("t name=cpu host='a b'", "load", 1, EARLIER)]),
        ({"metrics": [TELEGRAF]}, [("t name=cpu host='a b'", "load", 1, EARLIER)]),
        ([{"ts": T, "values": {"a": 1}}], [("t", "a", 1, EARLIER)]),
        ([{"bn": "dev:", "bv": 20, "n": "temp", "v": 1.5, "loc": "hall"}], [("t", "dev:temp", 21.5, None)]),
        ('{"mac":"x","a":1}\n{"mac":"y","a":2}', [("t mac=x", "a", 1, None), ("t mac=y", "a", 2, None)]),
        (INFLUX, INFLUX_POINTS),
        ('{"a":', "not JSON"),
        (b"\xff", "not UTF-8"),
    ],
)
def test_ordinary_payloads_need_no_rule_file(tmp_path, payload, points):
    assert decoded(tmp_path, payload) == points


def test_no_mixture_of_known_keys_stops_a_batch(tmp_path):
    rng = random.Random(1)
    shapes = ["name fields tags timestamp", "id v t", "DataSetWriterId Payload Timestamp", "ts values"]
    shapes += ["metrics", "values", "Messages", "id model time", "n v bt bn", "device _series mac"]

    def value(depth):
        kind = rng.randrange(4) if depth else 3
        if kind < 2:
            return {key: value(depth - 1) for key in rng.choice(shapes).split()}
        if kind == 2:
            return [value(depth - 1) for _ in range(rng.randrange(3))]
        return rng.choice(
            [None, "", "x", 1, -1.5, True, T, 10**400, float("nan"), "0001-01-01T00:00:00+01:00"]
        )

    lake = Lake(None, tmp_path)
    lake.publish(*(("t", json.dumps(value(3))) for _ in range(1000)))
    lake.decode()
    assert sum(lake.balance()) == 1000
    assert lake.gold().plots(limit=100).explorer()["series"]


def cyclic():
    items = []
    items.append(items)
    return cbor2.dumps(items, value_sharing=True)


@pytest.mark.parametrize(
    ("keys", "payload", "points"),
    [
        ({"records": {"name": "n", "value": "val"}}, [{"n": "a", "value": 1}], "no record has val"),
        ({"format": "csv"}, "dev;t\na;1,5", 'a CSV header with one column; set delimiter = ";"'),
        ({"payload_tags": ["id"]}, {"id": 11, "c": 20}, [("t id=11", "c", 20, None)]),
        (
            {"payload_tags": {"s": "d.id"}, "series": ["s"]},
            {"d": {"id": 1, "v": 2}},
            [("s=1", "d.v", 2, None)],
        ),
        (
            {"records": {"path": "values", "name": "id", "value": "v", "time": "t"}},
            KEPWARE,
            [("t", "Oven.Temp", 20, EARLIER), ("t", "Motor.Rpm", 1450, EARLIER)],
        ),
        ({"records": {"path": "values"}}, {"a": 1}, "no list of records at values"),
        (
            {"event_time": {"path": "ts"}, "schema": "ARRAY<STRUCT<ts: BIGINT>>"},
            [{"ts": T}, {"ts": T}],
            [("t", "ts", T, EARLIER)] * 2,
        ),
        ({"event_time": {"path": "m[0].t"}}, {"m": [{"t": T}]}, [("t", "m[0].t", T, EARLIER)]),
        ({"compression": "gzip"}, gzip.compress(b'{"a"', mtime=0) + gzip.compress(b":1}", mtime=0), ONE),
        ({"compression": "gzip"}, gzip.compress(b"{}", mtime=0)[:-3], "truncated gzip data"),
        (
            {"compression": "gzip", "max_bytes": 999},
            gzip.compress(bytes(100_000), mtime=0),
            "more than 999 bytes when expanded",
        ),
        ({"format": "cbor"}, cbor2.dumps({"a": 1}), ONE),
        ({"format": "cbor"}, cbor2.dumps({1: b"x"}), [("t", "1", "eA==", None)]),
        ({"format": "cbor"}, cyclic(), "cbor: ValueError: nested more than 64 levels deep"),
        ({"format": "cbor"}, b"\x01\x02", "cbor: ValueError: more data after the document"),
        ({"format": "msgpack"}, msgpack.packb({"a": 1}), ONE),
        ({"format": "influx"}, INFLUX, INFLUX_POINTS),
        ({"format": "influx"}, "air t=", "not Influx line protocol"),
        ({"format": "jsonl"}, '{"a":1}\r\n\r\n{"a":1}\r\n', ONE * 2),
        (
            {"format": "csv", "payload_tags": ["id"]},
            "\ufeffid, a\r\n007, 1\r\n",
            [("t id=007", "a", 1, None)],
        ),
        ({"format": "csv", "columns": ["a", ""], "delimiter": ";"}, "1;x", ONE),
        ({"format": "csv"}, "a,b\n1", "a CSV row has 1 columns instead of 2"),
    ],
    ids=lambda value: "" if isinstance(value, bytes) else None,
)
def test_rules_read_records_tags_and_encodings(tmp_path, keys, payload, points):
    assert decoded(tmp_path, payload, RULE | keys) == points


def test_a_vehicle_is_one_series_wherever_it_is(tmp_path):
    topic = "/hfp/v2/journey/ongoing/vp/bus/0022/01216/2550/1/x/60;24/19"
    assert decoded(tmp_path, {"VP": {"spd": 9}}, topic=topic)[0][0] == "mode=bus operator=0022 vehicle=01216"


@pytest.mark.parametrize("hour", [0, 1])
def test_the_repeated_hour_is_read_nearer_to_arrival(tmp_path, hour):
    arrival = datetime(2026, 10, 25, hour, 30, tzinfo=UTC).timestamp()
    rule = RULE | {"event_time": {"path": "Time", "zone": "Europe/Berlin"}}
    assert decoded(tmp_path, {"Time": "2026-10-25T02:30:00"}, rule, at=int(arrival) * SECOND)[0][3] == arrival


def test_protobuf_is_read_by_a_descriptor_set_and_keeps_zeros(tmp_path):
    files = descriptor_pb2.FileDescriptorSet()
    timestamp_pb2.DESCRIPTOR.CopyToProto(files.file.add())
    file = files.file.add(name="a.proto", package="p", syntax="proto3", dependency=[files.file[0].name])
    message = file.message_type.add(name="M")
    message.field.add(name="n", number=1, type="TYPE_INT64")
    message.field.add(name="zero", number=2, type="TYPE_DOUBLE")
    message.field.add(name="at", number=3, type="TYPE_MESSAGE", type_name=".google.protobuf.Timestamp")
    (tmp_path / "a.pb").write_bytes(files.SerializeToString())
    rule = RULE | {"format": "protobuf", "descriptor": str(tmp_path / "a.pb"), "message": "p.M"}
    points = decoded(tmp_path, b"\x08\x07\x1a\x02\x08\x01", rule)
    assert [point[1:3] for point in points] == [("n", 7), ("zero", 0), ("at", "1970-01-01T00:00:01Z")]
    with pytest.raises(Refused, match="has no message M"):
        Lake(None, tmp_path).decoder(rule | {"message": "M"})


def test_a_failing_function_quarantines_only_its_message(tmp_path):
    source = 'def read(topic, data):\n  return exit(3) if data == b"x" else [{"a": 1}, "\\ud800"][int(data)]'
    (tmp_path / "mine.py").write_text(source)
    (tmp_path / "r.toml").write_text(
        '[[rule]]\nname="r"\nfilter="t"\nformat="python"\nfunction="mine.py:read"'
    )
    rules = load_rules(tmp_path / "r.toml")
    (tmp_path / "mine.py").unlink()
    lake = Lake(None, tmp_path)
    lake.publish(*(("t", payload) for payload in "012x"))
    Decoder(None, tmp_path, rules, None, 10).step()
    results = lake.results()
    assert results.pop(0) == {"a": 1}
    assert [reason.split(": ")[1] for reason in results.values()] == [
        "UnicodeEncodeError",
        "IndexError",
        "SystemExit",
    ]


@pytest.mark.parametrize("layout", ["parquet", "delta"])
def test_changed_rules_decode_what_had_no_rule(tmp_path, layout):
    lake = Lake(None, tmp_path, layout)
    old = RULE | {"name": "old", "filter": "old"}
    catch_all = {"name": "auto", "filter": "auto/#", "format": "auto"}
    lake.publish(("old", "1"), ("new", "2"), ("auto/a", "3"), ("auto/b", "4"), ("auto/a", b"\xff"))
    assert lake.decoder(old, catch_all).adopt_rules() == []
    lake.decode(old, catch_all)
    assert lake.balance() == (3, 1, 1)
    rules = (old | {"format": "text"}, RULE | {"filter": ["new", "auto/a"], "format": "raw"}, catch_all)
    assert lake.decoder(*rules).adopt_rules() == ["old"]
    assert [lake.values(name) for name in ("old", "r", "auto")] == [[1], [b"2", b"3", b"\xff"], ["4"]]
    assert lake.balance() == (5, 0, 0)
    assert lake.decoder(*rules).adopt_rules() == []


def test_compat_restores_whole_arrays_and_the_schema_folder(tmp_path):
    lake = Lake(None, tmp_path)
    lake.publish(("zigbee2mqtt/meter", '{"phases":[1,2]}'))
    Decoder(None, tmp_path, load_rules(DEFAULT, compat="0.1"), None, 10).step()
    assert lake.results() == {0: {"phases": "[1,2]"}}
    assert any(tmp_path.glob("silver/zigbee/schema=1/date=*/*/*/*.parquet"))
    assert lake.balance() == (1, 0, 0)


@pytest.mark.parametrize(
    ("arguments", "code", "words"),
    [
        (["rtl", '{"id":7,"temperature_C":20}'], 0, "rtl id=7 temperature_C 20.0"),
        (["tele/a/SENSOR", '{"a":1}'], 0, "nothing at the path of the event time"),
        (["t", "--hex", "ff"], 1, "quarantined: not UTF-8"),
        (["$SYS/x", "1"], 1, "unmatched"),
    ],
)
def test_explain_shows_what_becomes_of_one_message(capsys, arguments, code, words):
    assert explain.main(arguments) == code
    assert words in " ".join(capsys.readouterr().out.split())
