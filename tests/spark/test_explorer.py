"""Finding a sensor in the report, and the times and gaps of its plot."""

from datetime import UTC, datetime
from itertools import accumulate

import pytest

from spark.gold import plots
from tests.operations.admin.chromium import MARKUP, browser  # noqa: F401
from tests.spark.decoding import NOON, SECOND
from tests.spark.lake import Lake

NOW = NOON // SECOND
HOURS = [*range(-60, -54), *range(-6, 0)]  # with an outage of two days


@pytest.fixture(scope="module")
def lake(shared_session, tmp_path_factory):
    """The backlog of a room and a freezer on one topic, among many other sensors."""
    lake = Lake(shared_session.get(), tmp_path_factory.mktemp("explorer"))
    readings = [
        {"id": sensor, "temperature_C": level + hours % 3, "time": NOW + hours * 3600}
        for hours in HOURS
        for sensor, level in ((11, 20), (77, -18))
    ]
    lake.publish(*(("rtl_433", reading) for reading in readings))
    lake.publish(*((f"plant/{number}", "1") for number in range(300)), (f"</script><!--{MARKUP}", "2"))
    lake.publish(("unset", '{"a":1,"ts":946684900}'), (f"<b>{MARKUP}", "21,5"))
    lake.report = lake.decode().report(lake.folder / "report.html")
    return lake


@pytest.mark.full
@pytest.mark.parametrize("detailed_points", [0, 1000])
def test_sensors_stay_apart_and_follow_plausible_event_times(lake, monkeypatch, detailed_points):
    monkeypatch.setattr(plots, "DETAILED_POINTS", detailed_points)
    report = lake.report if detailed_points else lake.pipeline().report(format="html")
    series = {each["series"]: each for each in report["explorer"]["series"]}
    freezer = series["rtl_433 id=77"]
    assert (freezer["min"], freezer["max"], freezer["start"]) == (-18, -16, (NOW - 60 * 3600) * 1000)
    assert (freezer["at"], freezer["gaps"]) == ([(hour + 60) * 3_600_000 for hour in HOURS], [6])
    assert series["unset"]["start"] == NOW * 1000
    times = [row["event_time"] for row in lake.rows("gold/values")]
    assert min(times) == datetime(2026, 11, 25, tzinfo=UTC)


@pytest.mark.full
def test_the_page_has_a_bounded_number_of_series_and_values(lake, monkeypatch):
    monkeypatch.setattr(plots, "PAGE_BUCKETS", 20)
    monkeypatch.setattr("spark.gold.summary.MAX_SERIES", 10)
    found = lake.pipeline().report(format="html")["explorer"]
    assert (found["total"], len(found["series"])) == (304, 10)
    assert [found["series"][0][name] for name in ("lows", "highs", "gaps")] == [[20, 20], [22, 22], [1]]
    assert lake.pipeline().report(series="ID=77 temp")["values"]["total"] == 1


@pytest.mark.parametrize(
    ("pauses", "gaps"),
    [
        ([60] * 10, []),
        ([60, 55, 130, 60, 65], []),
        ([60, 60, 9000, 60], [3]),
        ([60, 9000, 9000, 60, 60], [2, 3]),
        ([0, 0, 0, 60, 0, 0, 0, 60], []),
        ([1] * 2000 + [10], []),
        ([0.01, 0.01, 0.5, 0.01], []),
        ([], []),
    ],
)
def test_only_a_long_silence_is_a_gap(pauses, gaps):
    buckets = [plots.Bucket(at * SECOND, at * SECOND, 1, 0, 0, 0) for at in accumulate([0, *pauses])]
    assert plots.find_gaps(buckets) == gaps


@pytest.mark.full
@pytest.mark.parametrize(("width", "scheme"), [(1280, "light"), (375, "dark")])
def test_a_reader_searches_chooses_zooms_and_reloads(lake, browser, width, scheme):  # noqa: F811
    from playwright.sync_api import expect

    page = browser.new_page(viewport={"width": width, "height": 900}, color_scheme=scheme)
    complaints = []
    for event in ("console", "pageerror", "dialog"):
        page.on(event, lambda complaint: complaints.append(str(complaint)))
    page.on("request", lambda request: request.url.startswith("file:") or complaints.append(request.url))
    page.goto((lake.folder / "report.html").as_uri())
    expect(page.locator("#found")).to_have_text("304 series, 200 listed")
    expect(page.locator("#plots .js-plotly-plot")).to_have_count(6)
    if width == 1280:
        for plot in page.locator("#plots .js-plotly-plot").all():
            expect(plot).to_be_in_viewport(ratio=0.99)
    expect(page.locator(".doubt")).to_contain_text([f"<b>{MARKUP}"])
    page.click("#clear")
    for words in ("onerror", "rtl 77"):
        page.fill("#search", words)
        page.check("#choices input")
    page.reload()
    expect(page.locator("#plots .note")).to_contain_text(["rtl_433 id=77 · 12 values, -18 to -16", MARKUP])
    freezer = page.locator("#plots .series").first
    expect(freezer.locator(".point")).to_have_count(12)
    expect(freezer.locator(".js-line")).to_have_count(2)

    def ranges():
        return page.evaluate(
            "[...document.querySelectorAll('.js-plotly-plot')].map(p => p.layout.xaxis.range)"
        )

    whole = ranges()
    assert whole[0] == whole[1]
    freezer.scroll_into_view_if_needed()
    box = freezer.locator(".nsewdrag").bounding_box()
    page.mouse.move(box["x"] + 20, box["y"] + 40)
    page.mouse.down()
    page.mouse.move(box["x"] + 120, box["y"] + 41, steps=5)
    page.mouse.up()
    while ranges()[1] == whole[1]:
        page.wait_for_timeout(50)
    assert ranges()[0] == ranges()[1] != whole[0]
    assert page.evaluate("document.documentElement.scrollWidth") <= width
    assert complaints == []


def test_a_field_called_time_is_listed_unless_it_holds_times(spark, tmp_path):
    lake = Lake(spark, tmp_path)
    lake.publish(("oven", {"time": 45, "last_seen": NOW}))
    rule = {"name": "oven", "filter": "oven", "format": "json"}
    report = lake.decode(rule).report(format="html")
    assert [each["field"] for each in report["explorer"]["series"]] == ["time"]
