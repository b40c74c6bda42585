"""A total with a rate: `increase + unexplained` is the meter's movement, and a run names a mismatch."""

import random
from itertools import pairwise

import pandas as pd
import pytest

from spark.frames import summarize
from tests.operations.admin.chromium import MARKUP, browser  # noqa: F401
from tests.spark.decoding import NOON, RULE, SECOND
from tests.spark.lake import Lake
from tests.spark.totals import MAX_PER_HOUR, untidy_total

pytestmark = pytest.mark.full
DAY = 86_400
NOW = NOON // SECOND
RATED = RULE | {"format": "auto", "meters": {"kwh": "total"}, "max_per_hour": MAX_PER_HOUR}


def check_equation(rows, sent, seconds):
    """Each row covers a period of *seconds*. The equation then holds for any sum of such periods too."""
    sent = sent[sent.kwh != 0].sort_values("ts")
    expected = sent.groupby("series").kwh.diff().groupby([sent.series, sent.ts // seconds]).sum()
    found = {
        (row["series"], row["last"].timestamp() // seconds): row["increase"] + row["unexplained"]
        for row in rows
        if row["field"] == "kwh"
    }
    assert found == dict.fromkeys(found, 0) | expected.to_dict()
    assert all(row["unexplained"] is None for row in rows if row["field"] != "kwh")


@pytest.mark.parametrize(("seed", "table"), [(0, "parquet"), (1, "delta")])
def test_the_equation_holds_after_each_shuffled_batch(spark, tmp_path, seed, table):
    rng = random.Random(seed)
    sent = pd.DataFrame(
        {"series": f"m{n}", "ts": NOW - 29 * DAY + second, "kwh": number}
        for n in range(12)
        for second, number in untidy_total(rng)
    ).sample(frac=1, random_state=seed)
    lake = Lake(spark, tmp_path, table)
    for start, end in pairwise([0, *sorted(rng.sample(range(50, len(sent) - 5), 2)), -5, None]):
        lake.publish(*((row.series, {"ts": row.ts, "kwh": row.kwh}) for row in sent[start:end].itertuples()))
        pipeline = lake.decode(RATED | {"event_time": {"path": "ts"}})
        pipeline.update_readings()
        check_equation(lake.rows("gold/intervals"), sent[:end], 600)
        check_equation(lake.rows("gold/sensor_days"), sent[:end], DAY)
    check_equation(summarize(pipeline.table("silver/points"), "1 hour").collect(), sent, 3600)


def test_an_ignored_step_from_a_deleted_day_stays(spark, tmp_path):
    lake = Lake(spark, tmp_path)

    def publish(minutes, number):
        lake.publish(("m", {"kwh": number}), at=NOON + (DAY // 2 + 60 * minutes) * SECOND)

    def sums():
        return [(row["increase"], row["unexplained"]) for row in lake.rows("gold/latest")]

    for minutes, number in ((-1, 900), (1, 601), (3, 902)):
        publish(minutes, number)
    pipeline = lake.decode(RATED)
    pipeline.update_readings()
    pipeline.delete(before="2026-11-28")
    assert len(lake.rows("gold/readings")) == 2 and sums() == [(0, 2)]
    publish(5, 903)
    lake.decode(RATED).update_readings()
    assert sums() == [(1, 2)]


def test_the_report_has_both_figures_of_each_meter(spark, tmp_path, browser):  # noqa: F811
    from playwright.sync_api import expect

    lake = Lake(spark, tmp_path)
    for device, dip in (("a", 601), ("b", 501), (MARKUP, 401), ("clean", 901)):
        readings = zip((0, 2, 4, 904, 906), (900, 901, dip, 902, 903), strict=True)
        lake.publish(*(("m", {"device": device, "ts": NOW - DAY + 60 * at, "kwh": v}) for at, v in readings))
    lake.decode(RATED).report(tmp_path / "report.html")
    page = browser.new_page()
    page.goto((tmp_path / "report.html").as_uri())
    expect(page.locator(".doubt li")).to_have_count(3)
    expect(page.locator(".doubt li *")).to_have_count(0)
    expect(page.locator(".doubt")).to_contain_text("counted 403, but the meter moved by 3")
    page.click("#clear")
    for device in ("a", "clean"):
        page.fill("#search", f"device={device} increase")
        page.check("#choices input")
    expect(page.locator("#plots .series")).to_have_count(2)
    expect(page.locator("#plots .mismatch")).to_contain_text("counted 303, but the meter moved by 3. The sec")
