"""Finding a sensor in the report, and the event times of its plot."""

import json
from datetime import UTC, datetime

import pytest

from spark.gold import values
from spark.gold.rows import rows
from spark.report import report
from tests.admin.test_dashboard import MARKUP, browser  # noqa: F401
from tests.spark.bronze import NOON, SECOND
from tests.spark.lake import Lake

NOW = NOON // SECOND


@pytest.fixture
def lake(tmp_path):
    """A day's backlog of a room and a freezer on one topic, among many other sensors."""
    lake = Lake(None, tmp_path / "out")
    readings = [
        {"id": sensor, "temperature_C": level + hours % 3, "time": NOW - hours * 3600}
        for hours in range(1, 25)
        for sensor, level in ((11, 20), (77, -18))
    ]
    lake.publish(*(("rtl_433", json.dumps(reading)) for reading in readings))
    lake.publish(*((f"plant/{number}", "1") for number in range(300)), (f"</script><!--{MARKUP}", "2"))
    lake.publish(("unset", '{"a":1,"ts":946684900}'))
    lake.decode()
    return lake


@pytest.mark.parametrize("detailed_points", [0, 1000])
def test_sensors_stay_apart_and_follow_plausible_event_times(lake, monkeypatch, detailed_points):
    monkeypatch.setattr(values, "DETAILED_POINTS", detailed_points)
    tables = lake.gold()
    [freezer] = tables.plots("ID=77 temp").explorer()["series"]
    assert (freezer["min"], freezer["max"], freezer["start"]) == (-18, -16, (NOW - 86_400) * 1000)
    assert freezer["at"] == [hour * 3_600_000 for hour in range(24)]
    assert tables.plots("unset").explorer()["series"][0]["start"] == NOW * 1000
    times = [row["event_time"] for row in rows(tables.files("values"), "event_time")]
    assert min(times) == datetime(2026, 11, 26, 12, tzinfo=UTC)


def test_the_page_has_a_bounded_number_of_series_and_values(lake, monkeypatch):
    monkeypatch.setattr(values, "PAGE_BUCKETS", 100)
    found = lake.gold().plots(limit=10).explorer()
    assert (found["total"], len(found["series"])) == (304, 10)
    assert max(len(series["at"]) for series in found["series"]) == 10
    assert (min(found["series"][0]["lows"]), max(found["series"][0]["highs"])) == (20, 22)


@pytest.mark.parametrize(
    ("width", "scheme"), [(1280, "light"), pytest.param(375, "dark", marks=pytest.mark.full)]
)
def test_a_reader_searches_chooses_and_reloads(lake, browser, tmp_path, width, scheme):  # noqa: F811
    from playwright.sync_api import expect

    file = tmp_path / "report.html"
    assert report(lambda: None, lake.out, None, None, "html", file) == 0
    page = browser.new_page(viewport={"width": width, "height": 900}, color_scheme=scheme)
    complaints = []
    for event in ("console", "pageerror", "dialog"):
        page.on(event, lambda complaint: complaints.append(str(complaint)))
    page.on("request", lambda request: request.url.startswith("file:") or complaints.append(request.url))
    page.goto(file.as_uri())
    expect(page.locator("#found")).to_have_text("304 series, 200 listed")
    expect(page.locator("#plots .js-plotly-plot")).to_have_count(6)
    page.click("#clear")
    for words in ("onerror", "rtl 77"):
        page.fill("#search", words)
        page.check("#choices input")
    page.reload()
    expect(page.locator("#plots .note")).to_contain_text(["rtl_433 id=77 · 24 values, -18 to -16", MARKUP])
    expect(page.locator("#plots .series").first.locator(".point")).to_have_count(24)
    assert page.evaluate("document.documentElement.scrollWidth") <= width
    assert complaints == []
