"""Neither the report nor the tables have figures of a misread series, and both say why."""

from datetime import UTC, date, datetime

import pytest

from spark.pipeline import render
from spark.silver.doubts import WITHHELD
from tests.spark.decoding import NOON, RULE, SECOND
from tests.spark.guesses import T, air_sensor, run, two
from tests.spark.lake import Lake, is_killed
from tests.spark.test_facts import doubts_by_topic

NOW = NOON // SECOND
HOUR = 3600
DAY = 24 * HOUR
FIGURES = ("sum", "min", "max", "mean", "mean_by_time", "increase")
AWKWARD = "it's ${x} \\ 温度"
MISREAD = {
    AWKWARD: lambda n: {"room": "ab"[n % 2], "t": two(n), "energy": 1000 + 50 * (n % 2) + n / 8},
    "units": lambda n: {"device": "ab"[n % 2], "value": 1.5 + n, "unit": "kW" if n == 9 else "W"},
    "senml": lambda n: [{"n": "p", "u": "W" if n else "kW", "v": 1}, {"n": "t", "u": "Cel", "v": 20}],
    "partly named": lambda n: {"id": ("pump-1", "pump-100", "pump-101")[n % 3], "t": 4.5 + n % 3},
    "stuck": lambda n: {"device": "ab"[n % 2], "ts": T if n % 2 else NOW + 60 * n, "energy": 7.5 + n},
    "list": lambda n: air_sensor(has_dust=n != 5),
    "opc": lambda n: {"quality": 24 if n == 7 else 192, "t": 0.5 if n == 7 else 20.5 + n},
    "code 3": lambda n: {"quality": 3 if n == 7 else 192, "t": 20.5 + n},
    "flags": lambda n: {"a": {"qc": 0 if n == 7 else 3, "v": 1.5 + n}, "b": {"qc": 3, "v": 2.5 + n}},
    "power": lambda n: {"power": 400.5 if n < 20 else 0.4, "unit": "W" if n < 20 else "kW", "rssi": -70.5},
    "tele/x/SENSOR": lambda n: {"DS": {"Temperature": 21.5}, "Lux": 5.5, "TempUnit": "CF"[n // 20]},
    "words": lambda n: {"status": "Bad_Timeout" if n == 7 else "Good", "t": 20.5 + n},
}
REASONS = {AWKWARD: "sensors", "partly named": "sensors", "stuck": "clock"}
REASONS |= dict.fromkeys(("units", "senml", "list", "power", "tele/x/SENSOR"), "units")
REASONS |= dict.fromkeys(("opc", "code 3", "flags", "words"), "quality")
# Each of these draws a warning too, but its figures are right.
RIGHT = {
    "moved": lambda n: {"room": "ab"[n // 15 % 2], "battery": 90.5 - n},
    "delayed": lambda n: {"ts": NOW + 60 * n - HOUR, "t": 20.5 + n},
    "always good": lambda n: {"quality": 192, "t": 20.5 + n},
    "radio": lambda n: {"quality": 180 + n, "t": 20.5 + n},
    "one pump": lambda n: {"id": ("pump-1", "pump-100")[n % 2], "t": 4.5 + n % 2},
}


def shown(report, topic):
    found = report["explorer"]["series"]
    return {
        (row["series"].removeprefix(topic), row["field"]) for row in found if row["series"].startswith(topic)
    }


@pytest.fixture(scope="module")
def lake(shared_session, tmp_path_factory):
    lake = Lake(shared_session.get(), tmp_path_factory.mktemp("withheld"))
    payloads = {topic: run(make) for topic, make in (MISREAD | RIGHT).items()}
    for n in range(40):
        lake.publish(*((topic, each[n]) for topic, each in payloads.items()), at=NOON + 60 * n * SECOND)
        clock = datetime.fromtimestamp(NOW + 60 * n if n % 7 else 0, UTC).isoformat()
        lake.publish(("reboots", {"ts": clock, "t": 20.5 + n}), at=NOON + 60 * n * SECOND)
    lake.publish(*(("burst", {"ts": NOW + n, "kwh": 1000 + 50 * (n % 2) + n / 64}) for n in range(100)))
    lake.report = lake.decode().report(format="html")
    return lake


@pytest.mark.parametrize(
    ("topic", "kept"),
    [
        (AWKWARD, set()),
        ("units", {(" device=a", "value")}),
        ("senml", {("", "t")}),
        ("partly named", {(" id=pump-1", "t")}),
        ("stuck", {(" device=a", "energy")}),
        ("list", {("", f"sensordatavalues[{n}].value") for n in (3, 4)}),
        ("opc", {("", "quality")}),
        ("flags", {("", "a.qc"), ("", "b.qc"), ("", "b.v")}),
        ("words", set()),
        ("code 3", {("", "quality")}),
        ("power", set()),
        ("tele/x/SENSOR", {("", "Lux")}),
    ],
)
def test_only_the_misread_series_are_left_out(lake, topic, kept):
    assert shown(lake.report, topic) == kept
    message = doubts_by_topic(lake.report)[topic][0]["message"]
    assert WITHHELD in message and "all readings are used" not in message
    for table in ("gold/intervals", "gold/values"):
        rows = [row for row in lake.rows(table) if row["topic"] == topic]
        has_figures = [row for row in rows if row["count"] or any(row.get(name) for name in FIGURES)]
        assert {(row["series"].removeprefix(topic), row["field"]) for row in has_figures} - {
            (" device=a", "ts")
        } == kept
        assert {row["misread"] for row in has_figures} <= {None}
        assert {row["misread"] for row in rows} - {None} == {REASONS[topic]}


@pytest.mark.parametrize("topic", RIGHT)
def test_a_series_that_may_be_right_stays(lake, topic):
    [doubt] = doubts_by_topic(lake.report)[topic]
    assert doubt["warning"] and WITHHELD not in doubt["message"]
    for rows in (lake.report["explorer"]["series"], lake.rows("gold/intervals"), lake.rows("gold/values")):
        kept = [row for row in rows if row["series"].startswith(topic) and row["field"] in ("t", "battery")]
        assert sum(row["count"] for row in kept) == 40


def test_a_clock_that_is_unset_at_times_does_not_stand_still(lake):
    rows = [row for row in lake.rows("gold/intervals") if (row["topic"], row["field"]) == ("reboots", "t")]
    assert sum(row["count"] for row in rows) == 40


def test_a_misread_meter_has_no_consumption(lake):
    assert [row["series"] for row in lake.report["consumption"]] == ["stuck device=a"]


def test_similar_meters_have_no_increase_in_the_tables(lake):
    rows = [row for row in lake.rows("gold/intervals") if row["series"] in (AWKWARD, "burst")]
    meters = [row for row in rows if row["field"] in ("energy", "kwh")]
    assert [(row["increase"], row["doubtful_step"] > 49) for row in meters] == [(None, True)] * 5


def test_the_readings_stay_and_the_sums_by_topic_are_null(lake):
    readings = [row for row in lake.rows("gold/readings") if (row["topic"], row["field"]) == ("opc", "t")]
    assert [row["used"] for row in readings] == [True] * 40
    sums = {row["field"]: row["sum"] for row in lake.rows("gold/series") if row["topic"] == "opc"}
    assert sums == {"quality": 39 * 192 + 24, "t": None}


def publish_day(lake, day, hours=range(4), stray=None):
    """Send a meter's total each hour, in Wh except at the hour *stray*."""
    for hour in hours:
        total = 50_000 + 100 * (4 * day + hour)
        payload = {"value": total / 1000, "unit": "kWh"} if hour == stray else {"value": total, "unit": "Wh"}
        lake.publish(("meter", payload), at=NOON + (day * DAY + hour * HOUR) * SECOND)


def figures_by_day(lake):
    """Return the count and the increase of each day, by the manual's query."""
    days = {}
    for row in lake.rows("gold/intervals"):
        if row["field"] == "value":
            days.setdefault(str(row["date"]), []).append(row)
    return [
        (
            sum(row["count"] for row in rows),
            None
            if any(row["doubtful_step"] is not None for row in rows)
            else sum(row["increase"] or 0 for row in rows),
        )
        for _, rows in sorted(days.items())
    ]


def test_a_stray_unit_costs_only_its_day_however_the_runs_fall(spark, tmp_path):
    lake = Lake(spark, tmp_path)
    publish_day(lake, 0)
    publish_day(lake, 1, [0])
    lake.decode().update_sensors()
    assert figures_by_day(lake) == [(4, 300), (1, 100)]
    publish_day(lake, 1, [1, 2], stray=1)
    lake.decode().update_sensors()
    publish_day(lake, 1, [3])
    publish_day(lake, 2)
    lake.decode().update_sensors()
    assert figures_by_day(lake) == [(4, 300), (0, None), (4, 400)]
    assert [(row["series"], row["field"], row["misread"]) for row in lake.rows("gold/misread")] == [
        ("meter", "value", "units")
    ]


# Four messages a day, for five days. Only the days 1 to 3, or 2 alone, are misread.
EPISODES = {
    "clock recovers": lambda n, now: {"ts": NOW + DAY + 2 * HOUR if 6 <= n < 14 else now, "v": 1.5 + n},
    "unit at midnight": lambda n, now: {"unit": "kWh" if n < 8 else "Wh", "v": 1.5 + n},
    "senml at midnight": lambda n, now: [{"n": "v", "u": "kWh" if n < 8 else "Wh", "v": 1.5 + n}],
    "bad for a day": lambda n, now: {"quality": "BAD" if 6 <= n < 14 else "GOOD", "v": 1.5 + n},
    "code for a day": lambda n, now: {"q": 24 if 4 <= n < 16 else 192, "v": 1.5 + n},
}


@pytest.mark.parametrize("batches", [pytest.param(5, marks=pytest.mark.full), 1])
def test_each_day_of_an_episode_stays_without_figures(spark, tmp_path, batches):
    lake = Lake(spark, tmp_path)
    for n in range(20):
        for minute in (0, 10, 20):
            now = NOW + n // 4 * DAY + n % 4 * HOUR + 60 * minute
            messages = ((topic, make(n, now)) for topic, make in EPISODES.items())
            lake.publish(*messages, at=now * SECOND)
        if (n + 1) % (20 // batches) == 0:
            result = lake.decode().report()
    first = min(row["date"] for row in lake.rows("gold/values"))
    found = {topic: set() for topic in EPISODES}
    for row in lake.rows("gold/values"):
        if row["field"] == "v" and row["misread"]:
            found[row["topic"]].add((date.fromisoformat(row["date"]) - date.fromisoformat(first)).days)
    assert found == {topic: {2} if "midnight" in topic else {1, 2, 3} for topic in EPISODES}
    assert all(WITHHELD in doubts_by_topic(result)[topic][0]["message"] for topic in EPISODES)


@pytest.mark.full
@pytest.mark.parametrize("table", ["parquet", "delta"])
def test_the_figures_return_with_a_rule_also_after_a_kill(spark, tmp_path, table):
    lake = Lake(spark, tmp_path, table)
    publish_day(lake, 0, stray=1)
    assert is_killed(lake.decode().update_sensors, 0, "after noting misread days")
    lake.pipeline().update_sensors()
    assert figures_by_day(lake) == [(0, None)]
    rule = RULE | {"filter": "meter", "format": "auto", "meters": {"unit": "gauge", "value": "total"}}
    lake.decode(rule).update_sensors()
    assert figures_by_day(lake) == [(4, 300)]
    assert lake.rows("gold/misread") == []


def test_a_page_without_any_plot_says_why(lake):
    report = lake.pipeline().report(format="html", series="温度")
    assert report["values"] == {"total": 0, "withheld": 2, "at": [], "series": []}
    page = render(report, "html")
    assert "2 series are left out" in page and "No numbers were decoded" not in page


@pytest.mark.full
def test_too_many_series_to_list_are_left_out_by_their_topic(spark, tmp_path):
    lake = Lake(spark, tmp_path)
    fleet = run(lambda n: {"device": f"d{n // 2}", "value": 1.5, "unit": ("W", "kW")[n % 2]}, 120)
    lake.publish(*(("fleet", each) for each in fleet), ("other", 1))
    values = lake.decode().report()["values"]
    assert (values["total"], values["withheld"]) == (1, 60)


@pytest.mark.full
def test_a_rule_brings_the_series_back(spark, tmp_path):
    lake = Lake(spark, tmp_path)
    for n in range(10):
        lake.publish(*((topic, MISREAD[topic](n)) for topic in ("senml", AWKWARD)), at=NOON + 90 * n * SECOND)
        lake.publish(("revised", {"ts": T, "v": n}), at=NOON + 90 * n * SECOND)
    assert lake.decode().report()["values"]["withheld"] == 4
    changes = {
        "senml": {"series": ["topic", "unit"]},
        AWKWARD: {"payload_tags": ["room"]},
        "revised": {"clock": "device"},
    }
    rules = (
        RULE | {"name": f"r{n}", "filter": topic, "format": "auto"} | keys
        for n, (topic, keys) in enumerate(changes.items())
    )
    values = lake.decode(*rules).report()["values"]
    assert (values["total"], values["withheld"]) == (8, 0)
