"""The devices of `devices.py` get their true figures, or a null that says how to end it."""

import json
import re
import shutil

import pytest

from spark.page.text import warnings
from spark.pipeline import render
from tests.compare.figures import play_devices
from tests.operations.admin.chromium import browser  # noqa: F401
from tests.project.previous_release import replace_packages, unpack_afresh
from tests.spark.devices import EDITED, ZONE, Devices, decode, play
from tests.spark.lake import Lake
from tests.spark.test_facts import doubts_by_topic

FULL = pytest.mark.full
DEVICES = Devices(has_corpus=False)
TOPICS = sorted({figure.topic for figure in DEVICES.truth})
# The answer that ends each null. A total then gets this rate.
NULL = {
    "zigbee2mqtt/valve": "counter",
    "dryer": "counter",
    "kettle/sensor/total_daily_energy/state": "counter",
    "hourly": "counter",
    "sleeper/energy": "total",
    "zigbee2mqtt/new_kettle": 2,
    "solar/ac/yieldtotal": 2,
    "grid": 2,
}
# No rule can tell these from devices whose figures are right, so a doubt names them.
WRONG = ("rescaled", "fahrenheit", "faulty", "corrected")
COMPARED = {
    "readings": ("series", "field", "received_at", "time", "time_source", "number", "used"),
    "intervals": ("rule", "series", "field", "event_time", "count", "sum", "increase", "doubtful_step"),
    "latest": ("rule", "series", "field", "time", "number", "increase", "doubtful_step"),
}


def verdicts(lake):
    found = {topic: set() for topic in TOPICS}
    for figure, value in DEVICES.figures(lake).items():
        found[figure.topic].add(DEVICES.judge(figure, value))
    return found


def tables(lake, without=()):
    def cell(value):
        return str(round(value, 6) + 0 if isinstance(value, float) else value)

    return {
        name: sorted(
            [cell(row[each]) for each in columns]
            for row in lake.rows(f"gold/{name}")
            if row["topic"] not in without
        )
        for name, columns in COMPARED.items()
    }


@pytest.fixture(scope="module")
def lake(shared_session, tmp_path_factory):
    lake = Lake(shared_session.get(), tmp_path_factory.mktemp("devices"))
    play(lake, DEVICES, "before")
    DEVICES.publish(lake, "after")
    lake.report = decode(lake, is_edited=True).report(lake.folder / "report.html")
    lake.verdicts = verdicts(lake)
    lake.meters = {row["series"]: row for row in lake.report["consumption"]}
    return lake


@pytest.mark.parametrize("topic", TOPICS)
def test_each_day_is_right_unless_the_run_says_why_not(lake, topic):
    expected = {"null"} if topic in NULL else {"wrong"} if topic in WRONG else set()
    assert lake.verdicts[topic] - {"right"} == expected
    if topic in NULL:
        [doubt] = (each for each in doubts_by_topic(lake.report)[topic] if each["kind"] == "meter")
        assert doubt["warning"] and re.search(r'"KIND"|"RATE"', doubt["possible_rule"])
    if topic in WRONG:
        plots = [row for row in lake.report["explorer"]["series"] if row["series"] == topic]
        assert plots and all(row["doubts"] for row in plots)


def test_the_report_has_the_line_that_ends_each_unknown_day(lake):
    unknown = {name: row["line"] for name, row in lake.meters.items() if None in row["days"].values()}
    assert unknown.keys() == NULL.keys() - {"grid"}
    assert unknown["zigbee2mqtt/valve"] == 'meters = { water_consumed = "KIND" }'
    assert unknown["solar/ac/yieldtotal"] == 'max_per_hour = { value = "RATE" }'
    assert all(f"    {line}\n" in render(lake.report, "table") for line in unknown.values())


def test_times_that_are_over_a_week_old_are_named_because_the_clock_may_be_wrong(lake):
    [doubt] = doubts_by_topic(lake.report)["well"]
    assert doubt["warning"] and "up to 11 days" in doubt["message"] and "arrival" in doubt["possible_rule"]


def test_gauges_and_flags_draw_no_warning(lake):
    assert "gauges/" not in warnings(lake.report["doubts"])


def test_no_rule_that_splits_a_series_is_ready_to_paste(lake):
    assert not any("payload_tags" in each["rule"] for each in lake.report["doubts"])
    [doubt] = doubts_by_topic(lake.report)["press"]
    assert "payload_tags" in doubt["possible_rule"] and "Use the rule only if" in doubt["message"]


def test_consumption_lists_a_plug_once_and_no_flag_and_names_the_rest(lake):
    assert [row["field"] for row in lake.report["consumption"] if "bridged" in row["series"]] == [
        "ENERGY.Total"
    ]
    assert [row["field"] for row in lake.report["consumption"] if "heater" in row["series"]] == ["energy"]
    assert not any(name.startswith("gauges/") for name in lake.meters)
    left_out = {(row["series"], row["reason"]) for row in lake.report["left_out_meters"]["meters"]}
    plugs = {(topic, "repeat") for topic in TOPICS if topic.startswith("tele/") or "heater" in topic}
    plugs.add(("solar/1161/0/yieldday", "repeat"))  # in Wh, beside a total in kWh
    assert left_out == plugs | {(name, "falls") for name in ("grid", "gauges/water_tank")}
    for format in ("table", "html"):
        assert "energy of grid" in " ".join(render(lake.report, format).split())


@pytest.mark.parametrize(
    ("series", "fields"),
    [
        ("workshop", {"energy", "energy_total", "resistive_kwh", "unlimited_gas"}),
        ("renamed", {"energy", "energy_total"}),  # they have no day in common
    ],
)
def test_consumption_lists_other_meters_with_similar_names(lake, series, fields):
    assert {row["field"] for row in lake.report["consumption"] if row["series"] == series} == fields


def test_no_consumption_is_negative(lake):
    assert list(lake.meters["zigbee2mqtt/idle"]["days"].values()) == [0, 0, 0]
    for row in lake.report["consumption"]:
        assert all((each or 0) >= 0 for each in (*row["days"].values(), *row["months"].values()))


@FULL
@pytest.mark.parametrize("width", [1280, 390])
def test_the_page_has_the_doubts_beside_the_figures(lake, browser, width):  # noqa: F811
    page = browser.new_context(viewport={"width": width, "height": 900}).new_page()
    page.goto((lake.folder / "report.html").as_uri())
    assert "topics" in page.inner_text("header .pill.warn")
    assert '"product_id" has 3 values' in page.locator(".meter", has_text="press").text_content()
    page.fill("#search", "fahrenheit")
    page.check("#choices input")
    assert '"unit" changed' in page.locator("#plots .series", has_text="fahrenheit").inner_text()
    assert page.evaluate("document.documentElement.scrollWidth") <= width


@FULL
def test_the_printed_rules_end_each_null(spark, tmp_path):
    lake = Lake(spark, tmp_path, zone=ZONE.key)
    devices = Devices(has_corpus=False)
    devices.messages = [each for each in devices.messages if each[1] in NULL]
    devices.publish(lake, "all")
    rules = {}
    for _ in range(3):
        (tmp_path / "pasted.toml").write_text("\n".join(["builtin = true", *rules.values()]))
        pipeline = lake.decode(rules=tmp_path / "pasted.toml" if rules else None)
        doubts = doubts_by_topic(pipeline.update_sensors())
        for topic, answer in NULL.items():
            for doubt in (each for each in doubts.get(topic, ()) if each["possible_rule"]):
                rule = re.sub("(?m)^filter = .*", f'filter = "{topic}"', doubt["possible_rule"])
                rule = re.sub("(?m)^name = .*", f'name = "own_{list(NULL).index(topic)}"', rule)
                kind = answer if isinstance(answer, str) else "total"
                rules[topic] = rule.replace("KIND", kind).replace('"RATE"', str(answer))
    found = verdicts(lake)
    assert {topic: found[topic] for topic in NULL} == {topic: {"right"} for topic in NULL}


@FULL
def test_one_run_gives_the_tables_of_two(lake, tmp_path):
    whole = Lake(lake.spark, tmp_path)
    DEVICES.publish(whole, "all")
    decode(whole, is_edited=True).update_sensors()
    assert tables(whole, EDITED) == tables(lake, EDITED)


@FULL
@pytest.mark.parametrize("release", ["14e40641", "44b25940"], ids=["0.15.0", "0.16.0"])
def test_an_upgrade_gives_the_same_tables(lake, tmp_path, release):
    unpack_afresh(release, tmp_path / "files")
    replace_packages(tmp_path / "packages", tmp_path / "files")
    old = json.loads(play_devices(tmp_path / "packages", tmp_path / "site", "--no-corpus", "before"))
    assert any(value is not None for _, _, value, _ in old)
    shutil.rmtree(tmp_path / "files")
    upgraded = Lake(lake.spark, tmp_path / "site")
    play(upgraded, DEVICES, "after")
    assert tables(upgraded) == tables(lake)
    assert upgraded.rows("gold/misread") == []
