"""Check the table in guesses.py. Doubts rest on Spark's summaries, so one run reads all shapes for them."""

import io
import json
import tomllib
from collections import defaultdict
from contextlib import redirect_stderr
from typing import NamedTuple

import pytest

from spark.gold import fields
from spark.page.text import doubts as printed
from spark.silver.messages import points_of
from spark.silver.rules import rules_of
from tests.spark.decoding import NOON, RULE, SECOND, decode, decoded, sparkplug
from tests.spark.guesses import SHAPES, T, databus, probes, run, two
from tests.spark.lake import Lake
from tests.spark.test_facts import doubts_by_topic, facts

MAX_LISTED_FIELDS = 20
BEGINNINGS = {
    f"{size}/{topic}": shape.payloads[:size]
    for topic, shape in SHAPES.items()
    if shape.is_ordinary
    for size in (1, 2, 5, 12)
}


class Survey(NamedTuple):
    lake: Lake
    doubts: dict  # by topic
    output: str


def describe_series(topic):
    rows = decode([(topic, payload) for payload in SHAPES[topic].payloads])
    groups = defaultdict(list)
    for point in (point for row in rows for point in points_of(row)):
        series = point["tags"].get("_series", topic)
        names = " ".join(tag for tag in point["tags"] if f" {tag}=" in series)
        groups[names].append((series, point["field"] + "@" * bool(point["event_time"])))
    parts = sorted({f"quarantine: {row['reason']}" for row in rows if row["reason"]})
    for names, points in groups.items():
        sensors, keys = map(dict.fromkeys, zip(*points, strict=True))
        listed = ", ".join(keys) if len(keys) <= MAX_LISTED_FIELDS else f"{len(keys)} fields"
        parts.append(f"{len(sensors)} by {names}: {listed}" if names else listed)
    return "; ".join(parts)


def describe_doubt(doubt):
    rule = ", ready" if doubt["rule"] else ", comment" if doubt["possible_rule"] else ""
    return f"{doubt['kind']} {'warning' if doubt['warning'] else 'note'}{rule}"


@pytest.fixture(scope="module")
def survey(shared_session, tmp_path_factory):
    lake = Lake(shared_session.get(), tmp_path_factory.mktemp("survey"))
    arrivals = defaultdict(list)
    for topic, shape in SHAPES.items():
        for n, payload in enumerate(shape.payloads):
            arrivals[shape.arrival(n)].append((topic, payload))
    arrivals[0] += [(topic, each) for topic, payloads in BEGINNINGS.items() for each in payloads]
    arrivals[0] += [sparkplug("NBIRTH", "birth"), sparkplug("NDATA", "quality")]
    for second in sorted(arrivals):
        lake.publish(*arrivals[second], at=NOON + second * SECOND)
    rules = lake.folder / "own.toml"
    rules.write_text('builtin = true\n[[rule]]\nname = "own"\nfilter = "own/#"\nformat = "json"\n')
    with pytest.MonkeyPatch.context() as patch, redirect_stderr(io.StringIO()) as output:
        for limit in ("MAX_ADVICE_PER_KIND", "MAX_LISTED_TOPICS"):
            patch.setattr(f"spark.silver.doubts.{limit}", 1000)
        result = lake.decode(rules=rules).update_sensors()
    return Survey(lake, doubts_by_topic(result), output.getvalue())


@pytest.mark.parametrize("topic", SHAPES)
def test_series(topic):
    shape = SHAPES[topic]
    assert describe_series(topic) == shape.series
    if shape.points:
        assert decoded(shape.payloads[0]) == shape.points


@pytest.mark.parametrize("topic", SHAPES)
def test_doubts(survey, topic):
    shape = SHAPES[topic]
    found = survey.doubts.get(topic, [])
    assert "; ".join(map(describe_doubt, found)) == shape.doubts
    assert shape.says in printed(found)
    assert bool(tomllib.loads(printed(found))) == ("ready" in shape.doubts)
    if shape.corrected:
        [doubt] = found
        rules = rules_of(tomllib.loads(doubt["rule"] or doubt["possible_rule"]))
        expected = [(topic + series[1:], *rest) for series, *rest in shape.corrected]
        assert decoded(shape.payloads[0], *rules, topic=topic) == expected


def test_the_first_messages_of_ordinary_data_draw_no_warning(survey):
    doubtful = survey.doubts.keys() - SHAPES.keys()
    assert not any(doubt["warning"] for topic in doubtful for doubt in survey.doubts[topic])
    assert {each: survey.doubts[each] for each in doubtful if not SHAPES[each.partition("/")[2]].doubts} == {}


def test_a_run_prints_the_warnings_and_counts_the_notes(survey):
    notes = sum(not doubt["warning"] for found in survey.doubts.values() for doubt in found)
    assert f"will have {notes} minor notes on how topics were read. Check them once." in survey.output
    assert "# senml" in survey.output and "plant/mill" not in survey.output


@pytest.mark.parametrize("topic", ["shrinking list", "shrinking list of chips"])
def test_the_rule_for_a_shrinking_list_gives_each_quantity_its_series(survey, topic):
    rules = rules_of(tomllib.loads(survey.doubts[topic][0]["possible_rule"]))
    points = {point for each in SHAPES[topic].payloads for point in decoded(each, *rules, topic=topic)}
    assert len(points) == len({point[:2] for point in points}) == 5


def test_a_rule_follows_a_probe_to_another_key():
    rule = RULE | {"records": {"key": "slot"}, "payload_tags": ["id"], "series": ["topic", "id"]}
    assert (
        decoded(probes(0), rule)[1:] == decoded(probes(39), rule) == [("topic=t id=28-B", "temp", 55, None)]
    )


def test_the_condition_for_a_list_leads_to_a_series_for_each_sensor(survey):
    [doubt] = survey.doubts["sensors in a list"]
    rules = rules_of(tomllib.loads(doubt["possible_rule"] + '\npayload_tags = ["id"]'))
    points = decoded(run(databus, 1)[0], *rules, topic="sensors in a list")
    found = {series[-3:]: (number, time) for series, field, number, time in points if field == "val"}
    assert found == {"101": (20.5, T), "102": (1500.5, T - 1), "103": (4.5, T - 2)}


def test_a_unix_time_is_not_just_blamed_on_its_zone(survey):
    assert "sent late" in survey.doubts["late upload"][0]["message"].partition("Use the rule")[0]


@pytest.mark.parametrize(("topic", "field"), [("stray json", "t"), ("stray bare", "value")])
def test_one_text_among_numbers_is_a_fact(survey, topic, field):
    assert facts(survey.lake)[topic]["unread_numbers"] == [field]
    assert not any(doubt["rule"] for doubt in survey.doubts.get(topic, ()))


def test_a_bad_status_code_keeps_its_readings_out_of_the_figures(survey):
    figures = {
        row["series"]: (row["count"], row["min"], row["mean"])
        for row in survey.lake.rows("gold/intervals")
        if (row["series"], row["field"]) in (("status code", "Val1"), ("status bits", "t"))
    }
    assert figures == {"status code": (28, 12.5, 12.5), "status bits": (30, 12.5, 12.5)}
    assert [row["bad"] for row in survey.lake.rows("gold/quality") if row["topic"] == "status code"] == [2]


def test_a_doubt_does_not_take_records_for_messages(survey):
    assert '\\"room\\" has 3 values, but' in facts(survey.lake)["rooms"]["findings"]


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
    row = facts(survey.lake)[topic]
    assert {name: row[name] for name in expected} == expected


def test_merged_summaries_have_the_last_numbers_of_the_whole_series(spark, survey):
    pipeline = survey.lake.pipeline()
    points = pipeline.table("silver/points").where("topic = 'levels'")
    in_blocks = points.withColumn("offset", points["offset"] * (fields.BLOCK_OFFSETS // 13))
    [row] = fields.by_topic(fields.summarize(in_blocks), pipeline.table("gold/latest")).collect()
    assert json.loads(row["keys"][0].recent) == [two(n) for n in range(8, 40)]


def test_a_batch_counts_only_the_missing_times_that_a_rule_expects(survey):
    """Five topics of Tasmota and Zigbee2MQTT have 40 messages each."""
    assert "200 lacked the time that their rule expects" in survey.output
