"""A series that may mix sensors, units or qualities keeps its figures, with the doubt beside them."""

from datetime import UTC, datetime
from html import escape

import pytest

from spark.pipeline import render
from tests.spark.decoding import NOON, SECOND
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
    "opc": lambda n: {"quality": 24 if n == 7 else 192, "t": 0.5 if n == 7 else 20.5 + n},
    "code 3": lambda n: {"quality": 3 if n == 7 else 192, "t": 20.5 + n},
    "flags": lambda n: {"a": {"qc": 0 if n == 7 else 3, "v": 1.5 + n}, "b": {"qc": 3, "v": 2.5 + n}},
    "power": lambda n: {"power": 400.5 if n < 20 else 0.4, "unit": "W" if n < 20 else "kW", "rssi": -70.5},
    "tele/x/SENSOR": lambda n: {"DS": {"Temperature": 21.5}, "Lux": 5.5, "TempUnit": "CF"[n // 20]},
    "words": lambda n: {"status": "Bad_Timeout" if n == 7 else "Good", "t": 20.5 + n},
}
# Each of these draws a warning too, but its figures are right.
RIGHT = {
    "moved": lambda n: {"room": "ab"[n // 15 % 2], "battery": 90.5 - n},
    "delayed": lambda n: {"ts": NOW + 60 * n - HOUR, "t": 20.5 + n},
    "always good": lambda n: {"quality": 192, "t": 20.5 + n},
    "radio": lambda n: {"quality": 180 + n, "t": 20.5 + n},
    "one pump": lambda n: {"id": ("pump-1", "pump-100")[n % 2], "t": 4.5 + n % 2},
}


@pytest.fixture(scope="module")
def lake(shared_session, tmp_path_factory):
    lake = Lake(shared_session.get(), tmp_path_factory.mktemp("mixtures"))
    payloads = {topic: run(make) for topic, make in (MISREAD | RIGHT).items()}
    for n in range(40):
        lake.publish(*((topic, each[n]) for topic, each in payloads.items()), at=NOON + 60 * n * SECOND)
        clock = datetime.fromtimestamp(NOW + 60 * n if n % 7 else 0, UTC).isoformat()
        lake.publish(("reboots", {"ts": clock, "t": 20.5 + n}), at=NOON + 60 * n * SECOND)
    lake.publish(*(("burst", {"ts": NOW + n, "kwh": 1000 + 50 * (n % 2) + n / 64}) for n in range(100)))
    lake.report = lake.decode().report(format="html")
    return lake


@pytest.mark.parametrize("topic", MISREAD | RIGHT)
def test_the_figures_are_those_of_the_readings(lake, topic):
    readings = [row for row in lake.rows("gold/readings") if row["topic"] == topic and row["used"]]
    numbers = [row["number"] for row in readings if row["number"] is not None]
    for table in ("gold/intervals", "gold/values", "gold/series"):
        rows = [row for row in lake.rows(table) if row["topic"] == topic and row["count"]]
        found = [how(row[name] for row in rows) for name, how in (("count", sum), ("sum", sum), ("min", min))]
        assert found == pytest.approx([len(numbers), sum(numbers), min(numbers)]), table


@pytest.mark.parametrize("topic", MISREAD | RIGHT)
def test_the_doubt_stands_beside_each_plot(lake, topic):
    doubt = doubts_by_topic(lake.report)[topic][0]
    plots = [row for row in lake.report["explorer"]["series"] if row["series"].startswith(topic)]
    assert doubt["warning"] and plots
    assert all(row["doubts"][0].endswith(".") for row in plots)


def test_each_format_has_the_doubt_beside_the_figures_as_text(lake):
    report = lake.pipeline().report(series="温度")
    doubt = '"room" has 2 values, but the numbers beside it are mixed in one series.'
    assert [row["doubts"] for row in report["values"]["series"]] == [[doubt]] * 2
    assert f"t of {AWKWARD}: {doubt}" in " ".join(render(report, "table").split())
    assert escape(f"t of {AWKWARD}: {doubt}") in render(report, "html")


def test_a_clock_that_is_unset_at_times_does_not_stand_still(lake):
    rows = [row for row in lake.rows("gold/intervals") if (row["topic"], row["field"]) == ("reboots", "t")]
    assert sum(row["count"] for row in rows) == 40


def test_similar_meters_have_no_increase_in_the_tables(lake):
    rows = [row for row in lake.rows("gold/intervals") if row["series"] in (AWKWARD, "burst")]
    meters = [row for row in rows if row["field"] in ("energy", "kwh")]
    assert [(row["increase"], row["doubtful_step"] > 49) for row in meters] == [(None, True)] * 5
