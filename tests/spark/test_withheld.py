"""The report shows no figure of a series that the pipeline knows to be misread, and says why."""

import pytest

from spark.pipeline import render
from tests.spark.decoding import NOON, RULE, SECOND
from tests.spark.guesses import T, air_sensor, run, two
from tests.spark.lake import Lake
from tests.spark.test_facts import doubts_by_topic

NOW = NOON // SECOND
HOUR = 3600
AWKWARD = "it's ${x} \\ 温度"
MISREAD = {
    AWKWARD: lambda n: {"room": "ab"[n % 2], "t": two(n), "energy": 1000 + 50 * (n % 2) + n / 8},
    "units": lambda n: {"device": "ab"[n % 2], "value": 1.5 + n, "unit": "kW" if n == 9 else "W"},
    "senml": lambda n: [{"n": "p", "u": "W" if n else "kW", "v": 1}, {"n": "t", "u": "Cel", "v": 20}],
    "partly named": lambda n: {"id": ("pump-1", "pump-100", "pump-101")[n % 3], "t": 4.5 + n % 3},
    "stuck": lambda n: {"device": "ab"[n % 2], "ts": T if n % 2 else NOW + 60 * n, "energy": 7.5 + n},
    "list": lambda n: air_sensor(has_dust=n != 5),
}
# Each of these draws a warning too, but its figures are right.
RIGHT = {
    "moved": lambda n: {"room": "ab"[n // 15 % 2], "battery": 90.5 - n},
    "delayed": lambda n: {"ts": NOW + 60 * n - HOUR, "t": 20.5 + n},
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
    ],
)
def test_only_the_misread_series_are_left_out(lake, topic, kept):
    assert shown(lake.report, topic) == kept
    assert "The report leaves out" in doubts_by_topic(lake.report)[topic][0]["message"]


@pytest.mark.parametrize("topic", RIGHT)
def test_a_series_that_may_be_right_stays(lake, topic):
    [doubt] = doubts_by_topic(lake.report)[topic]
    assert doubt["warning"] and "The report leaves out" not in doubt["message"]
    plotted = [row for row in lake.report["explorer"]["series"] if row["series"].startswith(topic)]
    assert sum(row["count"] for row in plotted) == 40


def test_a_misread_meter_has_no_consumption(lake):
    assert [row["series"] for row in lake.report["consumption"]] == ["stuck device=a"]


def test_similar_meters_have_no_increase_in_the_tables(lake):
    rows = [row for row in lake.rows("gold/intervals") if row["series"] in (AWKWARD, "burst")]
    meters = [row for row in rows if row["field"] in ("energy", "kwh")]
    assert [(row["increase"], row["doubtful_step"] > 49) for row in meters] == [(None, True)] * 5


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
