"""A household's days and months, its first plots, and its secrets, with no option but the zone."""

import json
import math
from datetime import UTC, datetime

import pytest

from spark import report as command
from spark.pipeline import render
from spark.terminal import conclusion
from tests.operations.admin.chromium import MARKUP, browser  # noqa: F401
from tests.project.manual import blocks_under
from tests.spark.decoding import NOON, SECOND
from tests.spark.household import Household
from tests.spark.lake import Lake
from tests.spark.test_document import ROOT

FULL = pytest.mark.full
NEW_YORK = "America/New_York"
INVERTER = "roof/sensor/total_yield/state"
SECRETS = [
    ("cmnd/garage/Backlog", "SSId2 Guest; Password2 hunter2"),
    ("cmnd/garage/Backlog0", "Password1 hunter2;1"),
    ("cmnd/garage/MqttPassword", "84629173"),
    ("cmnd/garage/SSId1", "hunter2's net"),
    ("door/word", "hunter"),
    ("zigbee2mqtt/lock", {"users": {"0": {"pin_code": "739154"}}, "battery": 90}),
    ("alarm/pin", "739154"),
    ("alarm/command", {"action": "DISARM", "code": "739154"}),
    ("setup", {"apiKey": "84629173,5"}),
    ("settings", {"name": "token", "value": 739154}),
]


def flat(report, periods):
    meters = report["consumption"]
    return {(row["series"], row["field"], key): each for row in meters for key, each in row[periods].items()}


def listed(home, pattern):
    """Return the figures that the report should list. The inverter sends 0 at night, and is undeclared."""
    figures = home.by_period(pattern).items()
    return {key: None if key[0] == INVERTER else each for key, each in figures if "/events/" not in key[0]}


def check_report(report, home):
    assert flat(report, "days") == pytest.approx(listed(home, "%Y-%m-%d"))
    assert flat(report, "months") == pytest.approx(listed(home, "%Y-%m"))
    assert [each["topics"] for each in report["doubts"] if each["warning"]] == [[INVERTER]]


@pytest.fixture(scope="module")
def lake(shared_session, tmp_path_factory):
    """Three days, of which the second has 25 hours and begins a month."""
    folder = tmp_path_factory.mktemp("household")
    lake = Lake(shared_session.get(), folder, zone=NEW_YORK)
    lake.home = Household(NEW_YORK, "2026-10-31", days=3, gap=1200)
    lake.write(*lake.home.records)
    lake.publish(*SECRETS, at=lake.home.records[-1].at)
    lake.report = lake.decode().report(folder / "report.html")
    return lake


def test_the_report_has_each_meters_local_days_and_months(lake):
    check_report(lake.report, lake.home)
    assert "tele/garage/SENSOR  " in render(lake.report, "table").partition(f"Consumption ({NEW_YORK})")[2]


def test_the_manuals_query_gives_the_same_days(lake, monkeypatch):
    (lake.folder / "tables").symlink_to(lake.out)
    monkeypatch.chdir(lake.folder)
    names = {}
    [code] = blocks_under(ROOT / "docs/analytics/meters.md", "Get the consumption by day and month", "python")
    exec(code, names)
    expected = {key: math.nan if each is None else each for key, each in flat(lake.report, "days").items()}
    assert {key: names["consumption"][key] for key in expected} == pytest.approx(expected, nan_ok=True)


def test_the_first_plots_show_what_people_measure(lake):
    first = " ".join(
        f"{row['series']} {row['field']}" for row in lake.report["explorer"]["series"][:6]
    ).lower()
    assert all(word in first for word in ("increase per hour", "energy", "temperature", "power", "humidity"))
    assert not any(word in first for word in ("_ts", "signal", "rssi", "uptime", "linkquality"))


def test_no_output_shows_a_secret(lake):
    page = (lake.folder / "report.html").read_text().partition("</script><script>")[0]
    shown = conclusion(lake.pipeline().table("gold/latest").where("topic LIKE 'cmnd/%P%'"), lake.report)
    for text in (page, render(lake.report, "json"), render(lake.report, "table"), shown):
        assert not any(secret in text for secret in ("hunter", "84629173", "739154.0", "739154,", "739154]"))
    assert 84629173 in [row["number"] for row in lake.rows("gold/latest")]


@FULL
@pytest.mark.parametrize(
    ("zone", "first_day", "days"),
    [
        (NEW_YORK, "2026-10-28", 7),
        ("Europe/Berlin", "2026-03-26", 7),
        ("Australia/Adelaide", "2026-03-29", 10),
    ],
)
def test_a_week_across_a_change_of_the_clocks(spark, tmp_path, capsys, zone, first_day, days):
    home = Household(zone, first_day, days)
    lake = Lake(spark, tmp_path)
    middle = len(home.records) // 2
    lake.write(*home.records[:middle])
    lake.decode().update_sensors()
    assert all(
        abs((row["time"] - row["received_at"]).total_seconds()) < 1 for row in lake.rows("gold/readings")
    ), "without a zone, no reading lies in a wrong hour"
    for records in (home.records[middle:-200], home.records[-200:]):
        lake.write(*records)
        lake.decode(zone=zone).update_sensors()
    capsys.readouterr()
    assert command.main([f"--out={lake.out}", "--format=json"]) == 0
    check_report(json.loads(capsys.readouterr().out), home)
    last_hour = datetime.fromtimestamp(home.records[-1].at // SECOND, UTC).isoformat()
    assert flat(lake.pipeline().report(since=last_hour), "months") == pytest.approx(
        {key: each for key, each in listed(home, "%Y-%m").items() if key[2] > first_day[:7]}
    )


@FULL
@pytest.mark.parametrize("width", [1280, 390])
def test_the_page_is_in_local_time(lake, browser, width):  # noqa: F811
    from playwright.sync_api import expect

    page = browser.new_context(timezone_id="Asia/Tokyo", viewport={"width": width, "height": 900}).new_page()
    page.goto((lake.folder / "report.html").as_uri())
    expect(page.locator("header p").first).to_have_text(f"2026-10-31 00:00 to 2026-11-02 23:40 {NEW_YORK}")
    day = lake.home.by_period("%Y-%m-%d")["tele/garage/SENSOR", "ENERGY.Total", "2026-11-01"]
    expect(page.locator(".meter", has_text="garage").get_by_title("2026-11-01")).to_contain_text(f"{day:.5g}")
    hours = page.evaluate("document.querySelector('#plots .js-plotly-plot').data[0].x")
    assert [sum(each.startswith(day) for each in hours) for day in ("2026-10-31", "2026-11-01")] == [24, 25]
    assert page.evaluate("document.documentElement.scrollWidth") <= width


@FULL
def test_a_day_with_a_doubtful_step_is_unknown(spark, tmp_path, browser):  # noqa: F811
    lake = Lake(spark, tmp_path)
    for hour in range(72):
        kwh = (12 + hour / 100) * (100 if hour > 30 else 1)
        lake.publish(
            (f"zigbee2mqtt/{MARKUP}", {"energy": round(kwh, 2)}), at=NOON + (hour - 12) * 3600 * SECOND
        )
    report = lake.decode().report(tmp_path / "report.html")
    [meter] = report["consumption"]
    assert (list(meter["days"].values()), meter["months"]) == ([0.23, None, 24], {"2026-11": None})
    assert "Its increase is null there" in report["doubts"][0]["message"]
    page = browser.new_page()
    page.goto((tmp_path / "report.html").as_uri())
    assert all(words in page.inner_text(".meter") for words in (MARKUP, "unknown", "may be no consumption"))
    assert "partly unknown" in page.inner_text("#plots")
