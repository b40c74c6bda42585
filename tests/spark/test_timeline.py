"""The report's plots, for periods from one instant to a month."""

import re

import pytest

from spark.page.document import document, rate_points
from spark.page.series import value_scale
from spark.page.text import text
from tests.spark.bronze import NOON, SECOND, said
from tests.spark.lake import Lake
from tests.spark.report_sample import full
from tests.spark.test_payloads import RULE, SPARKPLUG, sparkplug


def period_of(rows):
    first, last = (row["received_at"].replace(tzinfo=None).isoformat() for row in (rows[0], rows[-1]))
    return {"first": first, "last": last, "step_minutes": 1}


@pytest.mark.parametrize("seconds", [0, 5, 7200, 30 * 86_400])
def test_values_are_plotted_for_any_period(tmp_path, seconds):
    lake = Lake(None, tmp_path)
    rows = [
        said(n, "t", f'{{"constant":1,"v":{n - 5}}}', NOON + n * seconds * SECOND // 10) for n in range(11)
    ]
    lake.put(*rows)
    lake.decode(RULE)
    values = lake.gold().values(period_of(rows))
    series = values["series"][0]
    assert (values["total"], series["field"], series["count"]) == (2, "v", 11)
    assert (series["lows"][0], series["highs"][-1]) == (-5, 5)
    assert len(series["means"]) == len(values["at"]) <= 120
    assert "t · 11 values" in document(full() | {"values": values})
    assert re.search(r"t +v +11 +-5 +5", text(full() | {"values": values}))


def test_commands_and_bad_values_are_not_plotted(tmp_path):
    lake = Lake(None, tmp_path)
    lake.publish(sparkplug("NBIRTH", "birth"), sparkplug("NCMD", "command"), sparkplug("NDATA", "quality"))
    lake.decode(SPARKPLUG)
    series = lake.gold().values(period_of(lake.rows("bronze/messages")))["series"]
    assert sorted((each["min"], each["max"]) for each in series if each["field"] == "p") == [
        (1, 1),
        (192, 192),
    ]


def test_five_seconds_of_data_show_their_real_rate(tmp_path):
    lake = Lake(None, tmp_path)
    rows = [said(n, "plant/x", "", NOON + 57 * SECOND + n * SECOND // 100) for n in range(501)]
    lake.put(*rows)
    points = rate_points({"detailed_rates": lake.gold().detailed_rates(period_of(rows), ["plant"])})
    assert [each["messages"]["plant"] / each["seconds"] for each in points] == pytest.approx([100] * 5, abs=1)


@pytest.mark.parametrize(("low", "high"), [(0, 0), (-7, -3), (1e15, 1e15 + 1), (-1e308, 1e308), (0, 5e-324)])
def test_any_range_has_an_axis(low, high):
    scale = value_scale(low, high)
    assert 2 <= len(set(scale.ticks)) <= 6
    assert 0 <= scale.at(low) <= scale.at(high) <= 1
