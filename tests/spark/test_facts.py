"""gold/facts says how each topic was read. Its doubts name misread topics, and their rules correct them."""

import json
import random
import shutil
import tomllib
import uuid
from contextlib import nullcontext
from datetime import UTC, datetime
from itertools import pairwise

import pandas as pd
import pytest

from spark.gold import fields
from spark.page.text import doubts as printed
from spark.silver.rules import rules_of
from spark.silver.tables import decode_progress
from spark.tools import samples
from tests.spark import healthy, jvm
from tests.spark.decoding import NOON, RULE, SECOND, decoded, sparkplug
from tests.spark.lake import Lake, is_killed

FULL = pytest.mark.full
DAY = 86_400 * SECOND
T = NOON // SECOND - 60


def noise(n, scale=0.3):
    return round(random.Random(n).gauss(0, scale), 2)


def pick(n, *choices):
    return random.Random(f"pick {n}").choice(choices)


def two(n):
    """Return the reading of a room or of a freezer, in turn."""
    return (20.5, -18.5)[n % 2] + (n and noise(n))


def hive(n, size):
    """Return a message from one of *size* devices, which report at random."""
    number = pick(n, *range(size)) + 3
    return {"hive": number, "kg": 20 + number * 17 % 41 + noise(n)}


def among_thermometers(n, readings):
    """Return a message from one of four devices. The first sends *readings*, and the others often fall."""
    turn, device = divmod(n, 4)
    return {
        "device": f"d{device}",
        "ts": T - 6000 + 600 * turn,
        "v": (9, 7, 5)[turn % 3] if device else readings[turn],
    }


def run(make, count=40):
    return [each if isinstance(each, str) else json.dumps(each) for each in map(make, range(count))]


# The kind of doubt (with ? if the user must confirm the rule),
# a function from a message's number to its payload, and the corrected first message.
MISREAD = {
    "text label": (
        "mixed?",
        lambda n: {"where": "ab"[n % 2], "t": two(n), "ts": T + n, "pump": "ON", "mac": "m"},
        [("t mac=m where=a", "t", 20.5, T), ("t mac=m where=a", "pump", 1, T)],
    ),
    "similar sensors": (
        "mixed?",
        lambda n: {"q": pick(n, "a", "b", "c") if n else "a", "t": 20 + (n and noise(n))},
        [("t q=a", "t", 20, None)],
    ),
    "integer label": ("mixed?", lambda n: {"k": 3 + n % 2, "t": two(n)}, [("t k=3", "t", 20.5, None)]),
    "source": (
        "mixed?",
        lambda n: {"source": ("button", "timer")[n % 2], "wh": 500 + n},
        [("t source=button", "wh", 500, None)],
    ),
    "plain id": ("mixed", lambda n: {"id": n % 2, "t": two(n)}, [("t id=0", "t", 20.5, None)]),
    "nested label": (
        "mixed?",
        lambda n: {"meta": {"room": "ab"[n // 15 % 2]}, "t": 20 + n},
        [("t meta.room=a", "t", 20, None)],
    ),
    "label in a list": (
        "mixed?",
        lambda n: {"b": 3, "items": [{"q": "ab"[n % 2], "x": two(n)}]},
        [("t q=a", "x", 20.5, None), ("t", "b", 3, None)],
    ),
    "label in a known shape": (
        "mixed",
        lambda n: {"ts": T + n, "values": {"room": "ab"[n % 2], "t": two(n)}},
        [("t values.room=a", "room", "a", T), ("t values.room=a", "t", 20.5, T)],
    ),
    "awkward key": (
        "mixed?",
        lambda n: {'a"\\\x1b\x7f': "ab"[n % 2], "t": two(n)},
        [("t 'a\"\\\\\\x1b\\x7f'=a", "t", 20.5, None)],
    ),
    "counter": (
        "split?",
        lambda n: {"time": T + n, "model": "PM", "id": 1001 + n, "kw": 4.2},
        [("t model=PM", "id", 1001, T), ("t model=PM", "kw", 4.2, T)],
    ),
    "only tag": ("split?", lambda n: {"idx": n, "t": 1}, [("t", "idx", 0, None), ("t", "t", 1, None)]),
    "one curve": (
        "split?",
        lambda n: {"node_id": n, "t": n / 10},
        [("t", "node_id", 0, None), ("t", "t", 0, None)],
    ),
    "unknown time key": (
        "time?",
        lambda n: {"measured_at": datetime.fromtimestamp(T + n, UTC).isoformat(), "t": 1},
        [("t", "measured_at", "2026-11-27T11:59:00+00:00", T), ("t", "t", 1, T)],
    ),
    "collectd": ("text?", lambda n: f"{T + n}.5:{1714962432 + n}\0", [("t", "v1", 1714962432, T + 0.5)]),
    "csv": (
        "text",
        lambda n: f"21.5,{n},7",
        [("t", "v1", 21.5, None), ("t", "v2", 0, None), ("t", "v3", 7, None)],
    ),
    "csv header": ("text?", lambda n: f"time;t\r\n{T + n};21,5", [("t", "t", 21.5, T)]),
    "xml": (
        "text",
        lambda n: f'<?xml version="1.0"?>\n<r id="a">\n <t>{21.5 + n}</t>\n <h>40</h>\n</r>',
        [("t", "id", "a", None), ("t", "t", 21.5, None), ("t", "h", 40, None)],
    ),
    "pairs": ("text", lambda n: f"T={21 + n},5 H=40%", [("t", "T", 21.5, None), ("t", "H", 40, None)]),
    "two pairs": ("text", lambda n: f"T={20.1 + n} H=49.8", [("t", "T", 20.1, None), ("t", "H", 49.8, None)]),
    "label and number": ("text", lambda n: f"Temp: {21.5 - n}", [("t", "Temp", 21.5, None)]),
    "decimal comma": ("text?", lambda n: f"{21 + n},5", [("t", "value", 21.5, None)]),
    "unit": ("text", lambda n: "offline" if n == 5 else "21.5 C", [("t", "value", 21.5, None)]),
    "unit in JSON": (
        "text",
        lambda n: {"t": f"{21.5 + n} C", "rssi": -70, "ts": T},
        [("t", "t", 21.5, T), ("t", "rssi", -70, T)],
    ),
    "numbered names": (
        "mixed",
        lambda n: {"id": f"pump-{100 - n}", "t": 4},
        [("t id=pump-100", "t", 4, None)],
    ),
    "milliseconds": (
        "time?",
        lambda n: {"timestamp_ms": (T - 28_000 + 700 * n) * 1000, "value": 21},
        [("t", "timestamp_ms", (T - 28_000) * 1000, T - 28_000), ("t", "value", 21, T - 28_000)],
    ),
    "timed pairs": (
        "split?",
        lambda n: {"samples": [[T + n, 20], [T + n + 1, 21]]},
        [("t", "value", 20, T), ("t", "value", 21, T + 1)],
    ),
    "timed list": (
        "split?",
        lambda n: {"b": 3, "samples": [{"ts": T + n, "t": 22}, {"ts": T + n - 60, "t": 21}]},
        [("t", "t", 22, T), ("t", "t", 21, T - 60), ("t", "b", 3, None)],
    ),
    "address": (
        "split?",
        lambda n: {"info": {"devEui": "0a"}, "devAddr": f"7a0{n // 20}", "v": 3.9},
        [("t info.devEui=0a", "devAddr", "7a00", None), ("t info.devEui=0a", "v", 3.9, None)],
    ),
    "new unit": (
        "mixed",
        lambda n: {"value": 900, "unit": "W"} if n < 39 else {"value": 1.1, "unit": "kW"},
        [("t unit=W", "value", 900, None)],
    ),
}
# A topic, words of its doubt, and its payloads. No rule is safe without the user's knowledge.
NAMED = {
    "keys": ("new key", lambda n: {str(T + n): 6.9}),
    "words": ("No message gave", lambda n: pick(n, "online", "offline")),
    "thousands": ("No message gave", lambda n: f"1,{200 + n} W"),
    "units": ("No message gave", lambda n: pick(n, "900 W", "1.2 kW")),
    "senml": ("several units", lambda n: [{"n": "p", "u": "W" if n else "kW", "v": 1}]),
    "positions": ("position", lambda n: {"probes": [{"t": 20.5}, {"t": -18.5}]}),
    "numbered messages": ("If it names", lambda n: {"id": n, "t": noise(n)}),
    "pieces": ('repeats = "keep"', lambda n: {"ts": T + n // 3, "pieces": 1}),
    "stuck": ("stands still", lambda n: {"ts": T, "v": 20 + n % 2}),
    "inverter": ('value = "KIND"', lambda n: 0 if 10 < n < 20 else 8000 + n),
    "stuck later": ("stands still", lambda n: {"ts": T + min(n, 9), "v": 20 + n % 2}),
    "inputs": ("If it names", lambda n: {"b": 3, "inputs": [{"channel": n % 2, "t": two(n)}]}),
    "levels": ("between levels", two),
    "random turns": ('payload_tags = ["hive"]', lambda n: hive(n, 3)),
    "one inverter": ('v = "KIND"', lambda n: among_thermometers(n, [8000, 8001, *[0] * 6, 8002, 8003])),
    "one draught": (
        'v = "KIND"',
        lambda n: among_thermometers(n, [20, 20.1, 20.2, 20.3, 20.4, 20.5, 17, 17.1, 17.2, 17.3]),
    ),
    "dip": ("value = [0.42]", lambda n: 0.42 if n == 9 else 8000 + n),
    "tele/gas/SENSOR": ("lower the minimum", lambda n: {"Gas": {"m3": 0 if n == 9 else 5000 + n}}),
    "tele/probes/SENSOR": (
        "DS18B20-1.Id",
        lambda n: {"DS18B20-1": {"Id": f"0316E{n // 30}", "Temperature": two(n // 30)}},
    ),
}
ORDINARY = {
    "number": lambda n: str(20 + noise(n)),
    "switch": lambda n: ("ON", "OFF")[n % 2],
    "sometimes unavailable": lambda n: "unavailable" if n % 7 == 6 else str(n),
    "switch and power": lambda n: {"relay": ("ON", "OFF")[n % 2], "w": two(n)},
    "flag and power": lambda n: {"relay": n % 2, "w": two(n)},
    "status": lambda n: {"status": pick(n, "washing", "spinning"), "rpm": noise(n)},
    "long phases": lambda n: {"program": ("wash", "spin")[n // 15 % 2], "rpm": two(n // 15) + noise(n)},
    "counters": lambda n: {"seq": n % 4, "uptime": 10 * n, "t": 20 + noise(n)},
    "message names": lambda n: {"msg_id": str(uuid.UUID(int=n)), "at": f"12:00:{n:02}", "t": noise(n)},
    "radio": lambda n: {"rssi": pick(n, -70, -71), "bars": pick(n + 99, 3, 4), "t": 20 + noise(n)},
    "two scales": lambda n: {"c": pick(n, 20, 21), "f": pick(n, 68, 69.8)},
    "wind": lambda n: {"wind": pick(n, "N", "NNE", "SW"), "kmh": 9 + noise(n)},
    "codes": lambda n: {"serial": "007", "fw": "1.2.3", "net": pick(n // 20, "4G", "5G"), "t": noise(n)},
    "recognized sensors": lambda n: {"idx": n % 2, "name": "ab"[n % 2], "t": two(n)},
    "large fleet": lambda n: {"device_id": n, "t": 20 + noise(n, 3)},
    "many names": lambda n: {"name": f"tag{n}", "value": noise(n)},
    "kinds of message": lambda n: ({"type": "a", "x": noise(n)}, {"type": "b", "y": noise(n)})[n % 2],
    "broken": lambda n: '{"a":',
    "whole readings": lambda n: {"lux": pick(n, *range(30)), "t": noise(n)},
    "related readings": lambda n: {"w": (w := pick(n, *range(100, 120))), "a": (w + noise(n)) / 230},
    "last start": lambda n: {"started": T - 90_000 + n // 30 * 5000, "t": noise(n)},
    "events": lambda n: {"ts": T + n // 3, "seq": n, "pieces": 1},
    "homeassistant/sensor/room/state": lambda n: {"temperature": 23.2, "humidity": 43.7},
    "uplink": lambda n: {
        "end_device_ids": {"device_id": "a", "dev_addr": f"260B0{n // 20}"},
        "correlation_ids": [f"as:up:{n}"],
        "received_at": datetime.fromtimestamp(T + n, UTC).isoformat(),
        "uplink_message": {
            "f_cnt": n,
            "frm_payload": pick(n, "AQ==", "Ag==", "Aw=="),
            "decoded_payload": {"temperature": pick(n, 20.1, 20.2, 20.3)},
            "rx_metadata": [{"gateway_ids": {"gateway_id": name}, "rssi": -70 - n % 3} for name in "ab"],
            "settings": {"frequency": pick(n + 7, "868100000", "868300000", "868500000")},
            "consumed_airtime": "0.061696s",
        },
    },
}


def chirpstack_uplink(n):
    reception = {
        "gatewayId": pick(n, "0016c001f153a14c", "0016c001f153a2ff"),
        "uplinkId": pick(n, *range(65_536)),
        "channel": pick(n + 50, *range(8)),
        "rssi": -70 - n % 3,
    }
    return {
        "deduplicationId": str(uuid.UUID(int=n)),
        "time": datetime.fromtimestamp(T + n, UTC).isoformat(),
        "deviceInfo": {"deviceName": "cellar", "devEui": "a84041000181c61b"},
        "devAddr": "00189a40",
        "fCnt": n,
        "object": {"temperature": 20 + noise(n)},
        "rxInfo": [reception],
        "txInfo": {"frequency": 867_100_000 + 200_000 * reception["channel"]},
    }


def doubts_by_topic(result):
    found = {}
    for doubt in result["doubts"]:
        for topic in doubt["topics"]:
            found.setdefault(topic, []).append(doubt)
    return found


def facts(lake):
    return {row["topic"]: row for row in lake.rows("gold/facts")}


def paste(lake, result):
    path = lake.folder / "pasted.toml"
    path.write_text(f"builtin = true\n{printed(result['doubts'])}")
    return path


@pytest.fixture(scope="module")
def survey(shared_session, tmp_path_factory):
    """Return a lake with a topic for each case, and the doubts by topic."""
    lake = Lake(shared_session.get(), tmp_path_factory.mktemp("survey"))
    makers = {name: case[1] for name, case in (MISREAD | NAMED).items()}
    lake.publish(*((name, each) for name, make in (makers | ORDINARY).items() for each in run(make)))
    lake.publish(
        *(
            (f"{size}/{name}", each)
            for name, make in ORDINARY.items()
            for size in (1, 2, 5, 12)
            for each in run(make, size)
        )
    )
    lake.publish(sparkplug("NBIRTH", "birth"), sparkplug("NDATA", "quality"))
    records = [{"timestamp": T * 1000 + n, "data": [{"name": "core", "value": "19"}]} for n in (0, 200)]
    lake.publish(("nested", {"metrics": records, "request_id": "a"}))
    lake.publish(*(("chirpstack", each) for each in run(chirpstack_uplink)))
    lake.publish(*(("random fleet", hive(n, 500)) for n in range(1500)))
    lake.publish(
        *(("two rules", {"room": "ab"[n % 2], "t": two(n), "taken": T - 200_000 + n}) for n in range(9))
    )
    for minutes, numbers in ((0, range(38)), (10, range(38, 40))):
        messages = (("stopped", {"ts": T + min(n, 34), "v": n / 4}) for n in numbers)
        lake.publish(*messages, at=NOON + minutes * 60 * SECOND)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("spark.silver.doubts.MAX_ADVICE_PER_KIND", 100)
        return lake, doubts_by_topic(lake.decode().update_sensors())


@pytest.mark.parametrize("name", MISREAD)
def test_the_suggested_rule_corrects_the_series(survey, name):
    kind, make, corrected = MISREAD[name]
    [doubt] = survey[1][name]
    assert doubt["kind"] + "?" * (not doubt["rule"]) == kind
    rules = rules_of(tomllib.loads(doubt["rule"] or doubt["possible_rule"]))
    expected = [(name + series[1:], *rest) for series, *rest in corrected]
    assert decoded(run(make, 1)[0], *rules, topic=name) == expected


@pytest.mark.parametrize("name", NAMED)
def test_pasting_changes_nothing_that_only_the_user_can_judge(survey, name):
    text = printed(survey[1][name])
    assert NAMED[name][0] in text and tomllib.loads(text) == {}


def test_ordinary_data_raises_no_warning(survey):
    others = {"nested", "random fleet", "two rules", "stopped", "chirpstack", *MISREAD, *NAMED}
    ordinary = {topic: found for topic, found in survey[1].items() if topic not in others}
    assert others <= survey[1].keys()
    assert not any(doubt["warning"] for found in ordinary.values() for doubt in found)
    # These have a whole number that could name sensors.
    assert {topic.split("/")[-1] for topic in ordinary} <= {
        "radio",
        "two scales",
        "related readings",
        "whole readings",
    }


def test_gateways_and_an_address_that_has_not_changed_are_left_to_the_report(survey):
    found = survey[1]["chirpstack"]
    assert not any(doubt["warning"] for doubt in found), printed(found)
    assert any("deviceInfo.devEui" in doubt["possible_rule"] for doubt in found)


@FULL
def test_the_time_of_an_uplink_is_preferred_to_that_of_a_gateway(spark, tmp_path):
    def uplink(n):
        time = datetime.fromtimestamp(T + n, UTC).isoformat()
        return {"t": 20 + noise(n), "metadata": {"time": time, "gateways": [{"time": time, "rssi": -70}]}}

    lake = Lake(spark, tmp_path)
    lake.publish(*(("up", each) for each in run(uplink)))
    [doubt] = lake.decode().update_sensors()["doubts"]
    rules = rules_of(tomllib.loads(doubt["rule"] or doubt["possible_rule"]))
    assert ("up", "t", 20 + noise(0), T) in decoded(run(uplink, 1)[0], *rules, topic="up")


def test_certain_doubts_named_fleets_and_meters_are_warnings(survey):
    certain = [name for name, (kind, *_) in MISREAD.items() if kind not in ("mixed?", "split?")]
    certain += ["timed pairs", "timed list", "address"]
    for name in (*certain, "nested label", "tele/probes/SENSOR", "inverter", "senml", "stopped", "inputs"):
        assert any(doubt["warning"] for doubt in survey[1][name]), name


def test_healthy_topics_print_at_most_two_warnings(spark, tmp_path, capsys):
    lake = Lake(spark, tmp_path)
    healthy.publish(lake)
    found = lake.decode().update_sensors()["doubts"]
    warned = [topic for each in found if each["warning"] for topic in each["topics"]]
    others = [topic for each in found if not each["warning"] for topic in each["topics"]]
    text = capsys.readouterr().err
    assert len(warned) <= 2
    assert {topic for topic in healthy.HEALTHY if topic in text} <= set(warned)
    assert f"The next report will have {len(others)} minor notes" in text


def test_falling_neighbours_hide_no_inverter(survey):
    kinds = [doubt["kind"] for name in ("one inverter", "one draught") for doubt in survey[1][name]]
    assert kinds == ["meter", "unclear"]


@pytest.mark.parametrize(("topic", "words"), [("random fleet", '["hive"]'), ("stopped", 'clock = "arrival"')])
def test_a_longer_history_gives_a_possible_rule(survey, topic, words):
    [doubt] = survey[1][topic]
    assert words in doubt["possible_rule"] and not doubt["rule"]


def test_a_second_rule_for_a_topic_says_that_it_replaces_the_first(survey):
    assert "A ready rule is also given for this topic" in printed(survey[1]["two rules"])


@pytest.mark.parametrize(
    ("topic", "expected"),
    [
        (
            "recognized sensors",
            {"rule": "auto", "named_by": ["topic", "idx"], "sensors": 2, "unused_keys": []},
        ),
        ("plain id", {"named_by": ["topic"], "unused_keys": [("id", 2)], "clock": "arrival"}),
        ("milliseconds", {"unused_times": ["timestamp_ms"]}),
        ("nested", {"by_position": ["metrics[].data[].value", "metrics[].timestamp"]}),
        ("new unit", {"changed": ["unit"]}),
        ("pieces", {"clock": "device", "dropped_repeats": 26}),
        ("events", {"dropped_repeats": 0}),
        ("inverter", {"assumed_resets": 1}),
        ("dip", {"ignored_readings": 1}),
        ("uplink", {"unread_numbers": ["uplink_message.consumed_airtime"]}),
        ("homeassistant/sensor/room/state", {"rule": "ha_sensor", "fields": ["humidity", "temperature"]}),
        ("spBv1.0/g/NBIRTH/e", {"named_by": ["group", "edge"], "sensors": 1}),
    ],
)
def test_the_table_says_how_a_topic_was_read(survey, topic, expected):
    row = facts(survey[0])[topic]
    assert {name: row[name] for name in expected} == expected


FLEETS = {
    "padded": ("id", "sensor-{:03}".format),
    "number": ("id", int),
    "room": ("name", "room {}".format),
    "pump": ("id", "pump-{}".format),
    "device": ("device", int),
    "serial": ("serial", int),
    "unknown": ("hive", int),
}


def wrong_topics(lake, sent):
    """Return the topics whose series are not exactly those of their devices, as pandas computes them."""
    rows = pd.DataFrame(lake.rows("gold/intervals")).query("field == 't'")
    found = rows.groupby(["topic", "series"]).agg({"count": "sum", "sum": "sum", "min": "min", "max": "max"})
    expected = sent.groupby(["topic", "device"]).t.agg(["count", "sum", "min", "max"])
    return {
        topic
        for topic in set(sent.topic)
        if sorted(found.loc[topic].values.tolist()) != sorted(expected.loc[topic].values.tolist())
    }


@FULL
@pytest.mark.parametrize(("seed", "sizes"), [(0, (3, 120)), (1, (50, 3000))])
def test_a_fleet_equals_pandas_or_is_named_whatever_the_batches(spark, tmp_path, seed, sizes):
    rng = random.Random(seed)
    sent = pd.DataFrame(
        {
            "topic": f"{style}/{size}",
            "key": key,
            "device": name(n + 1),
            "t": 20.125 + n % 40 + rng.randrange(8) / 4,
        }
        for _ in range(3)
        for style, (key, name) in FLEETS.items()
        for size in sizes
        for n in range(size)
    )
    messages = [(row.topic, {row.key: row.device, "t": row.t}) for row in sent.itertuples()]
    whole, lake = Lake(spark, tmp_path / "whole"), Lake(spark, tmp_path / "batches")
    cuts = [0, *sorted(rng.sample(range(1, len(messages)), 1 + 2 * seed)), len(messages)]
    for batch, (start, end) in enumerate(pairwise(cuts)):
        for each in (whole, lake):
            each.publish(*messages[start:end], at=NOON + batch // 2 * DAY)
        lake.decode().update_sensors()
    with jvm.as_if_large(spark) if seed else nullcontext():
        result = whole.decode(adopts_rules=True).update_sensors()
    assert facts(lake) == facts(whole)
    assert wrong_topics(lake, sent) == doubts_by_topic(result).keys()
    assert not [topic for topic in doubts_by_topic(result) if topic.startswith(("device", "serial"))]
    assert dict(facts(lake)[f"padded/{sizes[1]}"]["unused_keys"])["id"] == pytest.approx(
        sizes[1], rel=0.15 * seed
    )
    if seed:
        result = whole.decode(rules=paste(whole, result), adopts_rules=True).update_sensors()
        assert (
            wrong_topics(whole, sent)
            == doubts_by_topic(result).keys()
            == {f"unknown/{size}" for size in sizes}
        )


@FULL
@pytest.mark.parametrize("table", ["parquet", "delta"])
def test_updates_of_single_topics_give_the_facts_of_one_run(spark, tmp_path, table):
    """Each room is one series, which is listed under the first of its topics."""
    rule = RULE | {"payload_tags": ["room"], "series": ["room"]}
    batches = [
        (0, {"m": "hall", "n": "attic", "quiet": "shed"}),
        (0, {"b": "hall"}),
        (1, {"z": "attic"}),
        (1, {"z": "cellar", "a": "hall"}),
    ]
    whole, lake = Lake(spark, tmp_path / "whole"), Lake(spark, tmp_path / "batches", table)
    for gear, (day, rooms) in enumerate(batches):
        messages = [(topic, {"room": room, "gear": gear, "ts": T}) for topic, room in rooms.items()]
        for each in (whole, lake):
            each.publish(*messages, at=NOON + day * DAY)
        lake.decode(rule).update_sensors()
    whole.decode(rule).update_sensors()
    assert sorted(row["topic"] for row in lake.rows("gold/facts")) == ["a", "n", "quiet", "z"]
    assert facts(lake) == facts(whole)


def test_merged_summaries_have_the_last_numbers_of_the_whole_series(spark, survey):
    pipeline = survey[0].pipeline()
    points = pipeline.table("silver/points").where("topic = 'levels'")
    in_blocks = points.withColumn("offset", points["offset"] * (fields.BLOCK_OFFSETS // 13))
    [row] = fields.by_topic(fields.summarize(in_blocks), pipeline.table("gold/latest")).collect()
    assert json.loads(row["keys"][0].recent) == [two(n) for n in range(8, 40)]


@FULL
def test_a_pasted_rule_silences_no_further_doubt(spark, tmp_path):
    cases = {
        "what": lambda n: {"room": "ab"[n // 2 % 2], "what": "xy"[n % 2], "r": two(n)},
        "v1": lambda n: f"{'ab'[n % 2]},{two(n)}",
        "room": lambda n: {"room": "ab"[n % 2], "t": f"{two(n):.1f} C"},
    }
    lake = Lake(spark, tmp_path)
    lake.publish(*((name, each) for name, make in cases.items() for each in run(make)))
    rules = paste(lake, lake.decode(adopts_rules=True).update_sensors())
    found = doubts_by_topic(lake.decode(rules=rules, adopts_rules=True).update_sensors())
    for name in cases:
        [doubt] = found[name]
        assert name in tomllib.loads(doubt["rule"] or doubt["possible_rule"])["rule"][0]["payload_tags"]


@FULL
def test_advice_goes_on_where_a_rule_did_not_suffice(spark, tmp_path):
    lake = Lake(spark, tmp_path)
    lake.publish(*(("dip", {"e": 0.42 if n == 9 else 8000 + n}) for n in range(20)))
    for n in range(8):
        lake.publish(("stuck", {"ts": T + min(n, 1), "v": n / 4}), at=NOON + 120 * n * SECOND)
    rule = RULE | {"format": "auto", "meters": {"e": "total"}, "repeats": "keep"}
    found = doubts_by_topic(lake.decode(rule).update_sensors())
    assert 'clock = "arrival"' in printed(found["stuck"])
    path = tmp_path / "faults.toml"
    path.write_text(f"builtin = true\n{found['dip'][0]['possible_rule']}")
    pipeline = lake.pipeline(rules=path)
    pipeline.redo()
    assert "dip" not in doubts_by_topic(pipeline.update_sensors())
    assert [row["min"] for row in lake.rows("gold/intervals") if row["field"] == "e"] == [8000]


@FULL
def test_parts_of_a_rule_that_match_nothing_are_named_until_they_are_corrected(spark, tmp_path):
    def rule(prefix, tag):
        quality = {"path": f"{prefix}ok", "good": [True]}
        return RULE | {
            "faults": {f'"{prefix}Temperature"': [-127]},
            "quality": quality,
            "payload_tags": [tag],
            "repeats": "keep",
        }

    lake = Lake(spark, tmp_path)
    lake.publish(
        *(("t", {"room": room, "DS": {"Temperature": 20.5, "ok": True}}) for room in "abab"), ("u", 1)
    )
    unused = RULE | {"name": "typo", "filter": "plnat/+"}
    text = printed(lake.decode(unused, rule("", "rom")).update_sensors()["doubts"])
    for words in (
        'similar: "DS.Temperature"',
        'similar: "DS.ok"',
        'similar: "room"',
        "plnat/+",
        '"room" has 2',
    ):
        assert words in text
    pipeline = lake.pipeline(rule("DS.", "room"))
    pipeline.redo()
    assert pipeline.update_sensors()["doubts"] == []


@FULL
@pytest.mark.parametrize("table", ["parquet", "delta"])
def test_kills_deletions_and_a_lost_table_leave_the_facts_right(spark, tmp_path, table):
    lake = Lake(spark, tmp_path, table)

    def names():
        row = facts(lake)["t"]
        return row["points"], dict(row["unused_keys"])

    for day, room in ((0, "attic"), (1, "hall")):
        lake.publish(("t", {"room": room, "t": 0.5}), at=NOON + day * DAY, client=room)
    lake.decode().update_sensors()
    lake.publish(("t", {"room": "cellar", "t": 0.5}), at=NOON + DAY, client="cellar")
    pipeline = lake.decode()
    assert is_killed(pipeline.update_sensors, 0, "after summaries")
    pipeline.update_sensors()
    assert names() == (6, {"room": 3})
    shutil.rmtree(lake.out / "gold" / "field_history")
    pipeline.delete(clients="cellar")
    assert names() == (4, {"room": 2})
    pipeline.delete(before="2026-11-28")
    assert names() == (2, {})
    assert not any("attic" in file.read_text() for file in (lake.out / "gold" / "_facts").iterdir())
    pipeline.delete(topics="#")
    assert [lake.rows(f"gold/{name}") for name in ("facts", "field_days", "field_history")] == [[], [], []]


@FULL
def test_earlier_tables_keep_their_sparkplug_series_until_the_user_asks(spark, tmp_path):
    lake = Lake(spark, tmp_path)

    def series():
        return {row["series"] for row in lake.rows("gold/latest")}

    lake.publish(sparkplug("NBIRTH", "birth"))
    pipeline = lake.decode({"name": "sparkplug", "filter": "spBv1.0/#", "format": "sparkplug"})
    progress = decode_progress(pipeline.lake)
    del progress.notes["sparkplug_by_topic"]  # as 0.5.0 left it
    progress.save()
    lake.publish(sparkplug("NDATA", "quality"))
    pipeline = lake.decode(adopts_rules=True)
    pipeline.redo()
    [doubt] = (each for each in pipeline.update_sensors()["doubts"] if each["kind"] == "split")
    assert series() == {"spBv1.0/g/NBIRTH/e", "spBv1.0/g/NDATA/e"}
    (tmp_path / "join.toml").write_text(f"builtin = true\n{doubt['possible_rule']}")
    lake.pipeline(rules=tmp_path / "join.toml").redo()
    lake.publish(sparkplug("NDATA", "quality"))
    assert "split" not in [each["kind"] for each in lake.decode().update_sensors()["doubts"]]
    assert series() == {"group=g edge=e"}


@FULL
def test_sample_devices_raise_no_false_alarm(spark, tmp_path):
    lake = Lake(spark, tmp_path)
    lake.write(
        *samples.messages(
            samples.Options(messages=6000, devices=60, broken=0, late=0, future=0, changes_at=3000)
        )
    )
    assert [each for each in lake.decode().update_sensors()["doubts"] if each["warning"]] == []
