"""gold/facts says how each topic was read. Its doubts name misread topics, and their rules correct them."""

import random
import shutil
import tomllib
from contextlib import nullcontext
from datetime import UTC, datetime
from itertools import pairwise

import pandas as pd
import pytest

from spark.page.text import doubts as printed
from spark.silver.rules import rules_of
from spark.silver.tables import decode_progress
from spark.tools import samples
from tests.spark import jvm
from tests.spark.decoding import NOON, RULE, SECOND, decoded, sparkplug
from tests.spark.guesses import SHAPES, T, noise, run, two
from tests.spark.lake import Lake, is_killed

FULL = pytest.mark.full
DAY = 86_400 * SECOND


def doubts_by_topic(result):
    found = {}
    for doubt in result["doubts"]:
        for topic in doubt["topics"]:
            found.setdefault(topic, []).append(doubt)
    return found


def facts(lake):
    return {row["topic"]: row for row in lake.rows("gold/facts")}


def paste(lake, result):
    """Paste the ready rules, and those that a warning about mixed sensors has as comments."""
    mixed = (each for each in result["doubts"] if each["kind"] == "mixed" and each["warning"])
    path = lake.folder / "pasted.toml"
    rules = (printed(result["doubts"]), *(each["possible_rule"] for each in mixed))
    path.write_text("\n".join(["builtin = true", *rules]))
    return path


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
        result = whole.decode().update_sensors()
    assert facts(lake) == facts(whole)
    assert wrong_topics(lake, sent) == doubts_by_topic(result).keys()
    assert not [topic for topic in doubts_by_topic(result) if topic.startswith(("device", "serial"))]
    assert dict(facts(lake)[f"padded/{sizes[1]}"]["unused_keys"])["id"] == pytest.approx(
        sizes[1], rel=0.15 * seed
    )
    if seed:
        result = whole.decode(rules=paste(whole, result)).update_sensors()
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


@FULL
def test_a_pasted_rule_silences_no_further_doubt(spark, tmp_path):
    cases = {
        "what": lambda n: {"room": "ab"[n // 2 % 2], "what": "xy"[n % 2], "r": two(n)},
        "v1": lambda n: f"{'ab'[n % 2]},{two(n)}",
        "room": lambda n: {"room": "ab"[n % 2], "t": f"{two(n):.1f} C"},
    }
    lake = Lake(spark, tmp_path)
    lake.publish(*((name, each) for name, make in cases.items() for each in run(make)))
    rules = paste(lake, lake.decode().update_sensors())
    found = doubts_by_topic(lake.decode(rules=rules).update_sensors())
    for name in cases:
        [doubt] = found[name]
        assert name in tomllib.loads(doubt["rule"] or doubt["possible_rule"])["rule"][0]["payload_tags"]


@FULL
def test_advice_goes_on_where_a_rule_did_not_suffice(spark, tmp_path):
    lake = Lake(spark, tmp_path)
    for n in range(8):
        lake.publish(("stuck", {"ts": T + min(n, 1), "v": n / 4}), at=NOON + 120 * n * SECOND)
    rule = RULE | {"format": "auto", "repeats": "keep"}
    found = doubts_by_topic(lake.decode(rule).update_sensors())
    assert 'clock = "arrival"' in printed(found["stuck"])


@FULL
def test_a_dip_is_a_reading_until_faults_lists_it(spark, tmp_path):
    lake = Lake(spark, tmp_path)
    lake.publish(*(("dip", {"e": 0.42 if n == 9 else 8000 + n}) for n in range(20)))
    for keys, least in (({}, 0.42), ({"faults": [0.42]}, 8000)):
        assert lake.decode(RULE | {"meters": "total"} | keys).update_sensors()["doubts"] == []
        assert [(row["min"], row["increase"]) for row in lake.rows("gold/intervals")] == [(least, 19)]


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
    for name in ("sparkplug_by_topic", "options", "built_in"):  # as 0.5.0 left it
        del progress.notes[name]
    progress.save()
    lake.publish(sparkplug("NDATA", "quality"))
    pipeline = lake.decode()
    pipeline.redo()
    [doubt] = (each for each in pipeline.update_sensors()["doubts"] if each["kind"] == "split")
    assert series() == {"spBv1.0/g/NBIRTH/e", "spBv1.0/g/NDATA/e"}
    (tmp_path / "join.toml").write_text(f"builtin = true\n{doubt['possible_rule']}")
    lake.pipeline(rules=tmp_path / "join.toml").redo()
    lake.pipeline().redo()  # the series stay joined without that rule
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


@FULL
def test_tables_of_0_11_get_their_doubts_without_a_new_message(spark, tmp_path, monkeypatch):
    lake = Lake(spark, tmp_path)
    lake.publish(*(("bus", each) for each in SHAPES["addresses from 11"].payloads))
    with monkeypatch.context() as earlier:
        earlier.setattr("spark.gold.facts.FINDINGS_VERSION", 1)
        earlier.setattr("spark.gold.facts.findings_of", lambda topic: [])
        assert lake.decode().update_sensors()["doubts"] == []
    assert 'payload_tags = ["slave"]' in printed(lake.pipeline().report()["doubts"])
