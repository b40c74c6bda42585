"""Declared meters, the guesses about other fields, separate events, and the mean by time."""

import random

import pandas as pd
import pytest

from spark.errors import Refused
from spark.frames import summarize
from spark.page.text import warnings
from spark.session import ROOT
from tests.project.manual import blocks
from tests.spark.decoding import NOON, SECOND
from tests.spark.lake import Lake
from tests.spark.test_facts import doubts_by_topic

NOW = NOON // SECOND
NIGHT = (8000, 8001, *[0] * 6, 8001, 8002)
BOOT = (0, 5000.1, 5000.2)
SAVED = (10.9, 11.0, 9.2, 9.3)
DIP = (900, 901, *[601] * 15, 902, 903)
MORNINGS = (8000.1, 8000.6, *[0] * 80, 8000.6, 8001.1, *[0] * 200, 8001.2, 8001.7)
CASES = [  # the kind and the readings; the increase, assumed resets, ignored readings, and the doubtful step
    ("total", NIGHT, 2, 0, 6, None),
    ("total", (8000, 8001, *[0] * 80, 8003), 3, 0, 80, None),
    ("total", BOOT, 0.1, 0, 1, None),
    ("total", SAVED, None, 0, 0, 1.8),
    ("total", (0, 0), 0, 0, 2, None),
    ("total", (5000, 5001, 0.42, 5002), 2, 0, 1, None),
    ("total", (18, 19, 550, 20), 2, 0, 1, None),
    ("total", (5000, 5001, 3, 4, 5), None, 0, 0, 4998),
    ("total", (5000, 5001, 3, 4, 5002), 2, 0, 2, None),
    ("total", (900, 901, 850, 850, 902, 903), 3, 0, 2, None),
    ("total", (0.42, 5000, 5001), None, 0, 0, 4999.58),
    ("total", (12.05, 12.07, 1208, 1209, 1211), None, 0, 0, 1195.93),  # it has changed its unit
    ("total", (12.07, 12.07, 1207, 1207), None, 0, 0, 1194.93),
    ("total", (0.01, 0.01, 0.25, 0.5, 0.5, 0.61), 0.6, 0, 0, None),  # a new plug
    ("total", (0, 0, 0.2, 0.4), 0.4, 0, 2, None),
    ("total", (0, 0.15, 0.15), None, 0, 1, 0.15),
    ("rated", (0, 0, 0.5, 1), 1, 0, 2, None),
    ("total", DIP, None, 0, 0, 300),
    ("rated", DIP, 2, 0, 2, 301),
    ("rated", (5000, 5001, 0, *range(3, 11), 9), 7, 0, 2, 4998),
    ("unknown", DIP, None, 0, 0, 300),
    ("counter", (5000, 5001, 4950, 4951), None, 0, 0, 51),
    ("counter", (0, 1, 2, 3, 4, 100, 101, 200, 0), 200, 0, 0, None),  # a kettle
    ("counter", (18, 20, 0, 20, 22, 3), 27, 0, 0, None),
    ("counter", (500, 503, 502, 504), 4, 0, 0, None),
    ("counter", (3151, 3152, 1597, 1598), None, 0, 0, 1555),
    ("counter", (5000, 5001, 0, *range(5001, 5010)), 9, 0, 1, None),  # a device that starts
    ("counter", NIGHT, None, 0, 0, 8001),
    ("counter", (0, 113.5, *[0] * 30, 113.5, 113.5), 227, 0, 0, None),
    ("gauge", NIGHT, None, 0, 0, None),
    ("unknown", NIGHT, None, 0, 0, 8001),
    ("unknown", MORNINGS, None, 0, 0, 8001.2),
    ("unknown", (20, 20.5, *[0] * 20, 20.5, 21), None, 0, 0, 20.5),
    ("unknown", (0, 5, 10, *[0] * 20, 5, 10, *[0] * 20, 12, 14), 34, 2, 0, None),  # a daily counter
    ("unknown", (1000, 1050, 1000.5, 1050.5, 1001, 1051, 1001.5), None, 0, 0, 50),  # two meters
    ("unknown", BOOT, None, 0, 0, 5000.1),
    ("unknown", SAVED, None, 0, 0, 1.8),
    ("unknown", (8000, 8001, *[1] * 6, 8002), None, 1, 0, 8001),
    ("unknown", (*range(1000, 1010), 0, 1010), 10, 0, 1, None),
    ("unknown", (123, 128, 0, 5), 10, 1, 0, None),
    ("unknown", (0, 2000, 2004, 1999, 2003, 0), None, 0, 0, 2003),  # a heater, which is no meter
    ("unknown", (0, 1, 1, 0), None, 0, 0, 1),
]
GAPS = (60, 600, 86_400)
SILENCE = (None,) * 720
RATED = {  # a reading each minute; the increase, the meter's movement, and whether the run names the total
    "dip": ((900, 901, 450, 903, 904), 2, 4, True),
    "dip_before_silence": ((900, 901, 601, *SILENCE, 902, 903), 303, 3, True),
    "dip_before_zeros": ((900, 901, 601, *[0] * 360, 902, 903), 303, 3, True),
    "spike_after_silence": ((900, 901, *SILENCE, 1201, 902, 903), 302, 3, True),
    "exchange_and_late_rise": ((5000, 5001, 3, 3, 3, 9, 10), 2, -4990, True),
    "over_the_limit": ((*range(900, 1100), 1101), 199, 201, True),
    "at_the_limit": ((*range(900, 1101), 1102), 200, 202, False),
    "clean": ((900, 901, 902), 2, 2, False),
    "backwards": ((902, 901, 900), -2, -2, False),
    "asleep": ((0, 900, 901, *[0] * 30, "unavailable", *SILENCE, 902, 0), 2, 2, False),
    "idle_with_spikes": ((92.8, 68_258.2, 333.3, 92.8), 0, 0, False),
}
WITHOUT_RATE = ("total/plug", "undeclared/water")
GUIDE = ROOT / "docs/analytics/meters.md"


def rule(name, **settings):
    time = {"path": "ts", "unit": "s"}
    return {"name": name, "filter": f"{name}/#", "format": "json", "event_time": time} | settings


@pytest.fixture(scope="module")
def lake(shared_session, tmp_path_factory):
    lake = Lake(shared_session.get(), tmp_path_factory.mktemp("meters"))
    lake.publish(
        *(
            (f"{kind}/{number}/{gap}", {"ts": NOW - 10 * 86_400 + index * gap, "v": level})
            for number, (kind, levels, *_) in enumerate(CASES)
            for gap in gaps_of(levels)
            for index, level in enumerate(levels)
        ),
        *(("kettle", {"ts": NOW - 3600 + n, "power": 2000 * (n < 180)}) for n in range(0, 185, 5)),
        *(("numbered", {"ts": NOW, "pieces": 1, "seq": seq}) for seq in (1, 2, 3, 2)),
        *((topic, {"ts": NOW, "pieces": 1}) for topic in ("kept", "equal") * 3),
        *(
            (topic, {"ts": NOW - 30 * 86_400 + 60 * n, "energy": 50 + n})
            for topic in WITHOUT_RATE
            for n in range(6)
        ),
        *(("rated/coarse", {"ts": NOW - 600 + n, "kwh": 900 + n // 30}) for n in range(60)),
        *(
            ("rated/fleet", {"ts": NOW - 30 * 86_400 + 60 * n, "device": name, "energy": level})
            for name, (levels, *_) in RATED.items()
            for n, level in enumerate(levels)
            if level is not None
        ),
    )
    declared = [rule(kind, meters=kind) for kind in ("total", "counter", "gauge")]
    declared.append(rule("rated", meters="total", max_per_hour=60))
    fleet = rule("fleet", filter="rated/fleet", payload_tags=["device"])
    fleet |= {"meters": {"energy": "total"}, "max_per_hour": 60}
    pipeline = lake.decode(fleet, *declared, rule("kept", repeats="keep"), rule("others", filter="#"))
    lake.doubts = pipeline.update_sensors()["doubts"]
    return lake


def gaps_of(levels):
    return GAPS if len(levels) <= 10 else GAPS[:2]


def test_each_kind_follows_its_rule_and_a_doubtful_increase_is_null(lake):
    rows = pd.DataFrame(lake.rows("gold/intervals")).query("field == 'v'")
    assert (rows.increase.isna() == (rows.doubtful_step.notna() | (rows.meter == "gauge"))).all()
    intervals = rows.groupby("series")
    sums = intervals[["increase", "assumed_resets", "ignored_readings"]].sum(min_count=1)
    sums["increase"] = sums.increase.mask(intervals.doubtful_step.count() > 0)
    latest = {row["series"]: row for row in lake.rows("gold/latest") if row["field"] == "v"}
    for number, (kind, levels, *expected) in enumerate(CASES):
        for name in (f"{kind}/{number}/{gap}" for gap in gaps_of(levels)):
            found = [None if pd.isna(each) else each for each in sums.loc[name]]
            assert [*found, latest[name]["doubtful_step"]] == pytest.approx(expected), (name, levels)
            names = ("increase", "assumed_resets", "ignored_readings")
            assert [latest[name][each] for each in names] == pytest.approx(found)
    assert intervals["mean"].min()["total/0/60"] == 8001


def test_a_total_that_loses_rises_to_its_rate_is_named(lake):
    [row] = (row for row in lake.rows("gold/latest") if row["field"] == "kwh")
    assert row["ignored_readings"] == 1 and row["doubtful_step"] > 0.9


@pytest.mark.parametrize("source", ["gold/intervals", "gold/sensor_days", "gold/latest", "summarize"])
def test_the_steps_that_a_rate_ignores_are_unexplained(lake, source):
    if source == "summarize":
        rows = [row.asDict() for row in summarize(lake.pipeline().table("gold/readings"), "1 day").collect()]
    else:
        rows = lake.rows(source)
    assert all(row["unexplained"] is None for row in rows if row["rule"] not in ("rated", "fleet"))
    sums = pd.DataFrame(rows).query("field == 'energy'").groupby("series")[["increase", "unexplained"]]
    for name, (_, counted, moved, _) in RATED.items():
        found = sums.sum(min_count=1).loc[f"rated/fleet device={name}"]
        assert list(found) == pytest.approx([counted, moved - counted], abs=1e-9), name


def test_a_run_prints_both_figures_of_each_total_that_is_off_by_over_one_percent(lake):
    text = warnings(lake.doubts)
    assert {line for line in text.splitlines() if "device=" in line} == {
        f'#   "energy" of rated/fleet device={name}: counted {counted:,}, but the meter moved by {moved:,}'
        for name, (_, counted, moved, is_named) in RATED.items()
        if is_named
    }
    exceptions = "unless the meter was exchanged, was reset or rolled over"
    assert f"The second figure is right, {exceptions}" in text
    assert "several meters share the series" in text
    assert f"The sum is the true consumption, {exceptions}" in GUIDE.read_text()


def test_the_manual_says_where_a_doubt_stays_after_a_run_without_new_messages(lake):
    assert lake.doubts and lake.pipeline().update_sensors()["doubts"] == []
    [dip] = (row for row in lake.rows("gold/latest") if row["series"] == "rated/fleet device=dip")
    assert dip["doubtful_step"]
    paragraphs = (ROOT / "docs/analytics/spark-lakehouse.md").read_text().split("\n\n")
    [text] = (each for each in paragraphs if each.startswith("`update_sensors()`"))
    assert "`doubtful_step`" in text


def test_a_doubtful_counter_gets_the_advice_to_use_a_total(lake):
    [doubt] = (each for each in lake.doubts if each["warning"] and each["topics"][0].startswith("counter"))
    assert "lifetime total" in doubt["message"] and '"total" with max_per_hour' in doubt["message"]


@pytest.mark.full
def test_the_advice_leads_to_the_right_increase_and_chooses_nothing(spark, tmp_path):
    lake = Lake(spark, tmp_path)
    lake.publish(*(("solar", {"ts": NOW - 3000 + 120 * n, "a": v, "b": v}) for n, v in enumerate(DIP)))
    pipeline = lake.decode()
    path = tmp_path / "pasted.toml"
    for blank, answer in (('"KIND"', '"total"'), ('"RATE"', "30")):
        [doubt] = pipeline.update_sensors()["doubts"]
        assert doubt["warning"] and not doubt["rule"]
        path.write_text(doubt["possible_rule"])
        with pytest.raises(Refused, match=r"(meters|max_per_hour) is "):
            lake.pipeline(rules=path)
        path.write_text(doubt["possible_rule"].replace(blank, answer))
        pipeline = lake.pipeline(rules=path)
        pipeline.redo()
    [doubt] = pipeline.update_sensors()["doubts"]
    assert doubt["figures"] == [f'"{name}" of solar: counted 2, but the meter moved by 3' for name in "ab"]
    sums = pd.DataFrame(lake.rows("gold/intervals")).groupby("field").increase.sum()
    assert dict(sums) == {"a": 2, "b": 2}


def test_mixed_meters_have_no_increase_whichever_reported_last(spark, tmp_path):
    levels = (5000, 1200, 300)
    order = random.Random(1)
    turns = [level for _ in range(162) for level in order.sample(levels, 3)]
    lake = Lake(spark, tmp_path)
    lake.publish(
        *(
            (f"last/{last}", {"ts": NOW - 60_000 + 100 * n, "kwh": level + n / 12, "gas": gas})
            for last in levels
            for n, level in enumerate([*turns, last])
            for gas in [1 if 100 < n < 200 else 8000 + n / 100 - (n == len(turns)) / 50]
        )
    )
    doubts = doubts_by_topic(lake.decode().update_sensors())
    mixed = [row for row in lake.rows("gold/latest") if row["field"] == "kwh"]
    assert [(row["increase"], row["doubtful_step"] > 0) for row in mixed] == [(None, True)] * 3
    # A total that has dipped, and is just below its peak, gets a note.
    assert any('"gas" has a step' in each["message"] for each in doubts["last/300"])


def test_only_equal_messages_are_repeats(lake):
    pieces = {row["topic"]: row["sum"] for row in lake.rows("gold/intervals") if row["field"] == "pieces"}
    assert pieces == {"numbered": 3, "kept": 3, "equal": 1}


def test_the_manual_gives_consumption_and_the_mean_by_time(lake):
    def run(query):
        query = query.replace("iot.gold_intervals", "{rows}").replace("current_date()", "DATE '2026-11-27'")
        query = query.replace("current_timestamp()", f"timestamp_seconds({NOW - 1})")
        return lake.spark.sql(query, rows=lake.pipeline().table("gold/intervals")).collect()

    billing, hourly = map(run, blocks(GUIDE, "sql"))
    assert [row.series for row in billing if row.meter is None] == ["undeclared/water"]
    assert {row.series: round(row.consumption, 9) for row in billing} == {
        f"rated/fleet device={name}": moved for name, (_, _, moved, _) in RATED.items()
    } | dict.fromkeys(WITHOUT_RATE, 5)
    assert [(row.series, row.mean) for row in hourly] == [("kettle", 100)]


@pytest.mark.full
def test_the_report_shows_a_negative_day_only_for_a_meter_that_may_run_backwards(spark, tmp_path):
    lake = Lake(spark, tmp_path)
    for day, (net, exchanged) in enumerate(((902, 499), (900, 3), (903, 4))):
        lake.publish(("net", {"v": net}), ("exchanged", {"v": exchanged}), at=NOON + day * 86_400 * SECOND)
    report = lake.decode(rule("all", filter="#", meters="total", max_per_hour=30)).report()
    days = {row["series"]: list(row["days"].values()) for row in report["consumption"]}
    assert days == {"net": [0, -2, 3], "exchanged": [0, None, 1]}
