"""The laws of a total, on generated meters whose true levels are known. These tests need no JVM."""

import random
from itertools import accumulate, pairwise

import numpy as np
import pytest

from spark.gold.meters import CONTEXT, NEARBY, Interval, steps
from tests.spark.meter_corpus import METERS, verdict
from tests.spark.totals import untidy_total

GAP_SECONDS = 120
MAX_STEP = 1
MAX_PER_HOUR = MAX_STEP * 3600 / GAP_SECONDS
SEEDS = range(200)
FAULTS = {  # the false reading, from the true level, the first level of the series, and the reading's index
    "flicker": lambda level, first, n: level - n // 2 % 2 / 64,
    "stale": lambda level, first, n: first,
    "shallow dip": lambda level, first, n: level - first / 16,
    "dip": lambda level, first, n: level - first / 4,
    "deep dip": lambda level, first, n: level - first + 0.5,
    "spike": lambda level, first, n: level + 65_536,
    "night": lambda level, first, n: 0,
}
# A rate loses the second one's steps into and out of its dip, which only `unexplained` has.
WITHOUT_REMEDY = ("Shelly counter returns to a saved value", "sum lacks an inverter for half an hour")
EACH_AND_ALL = pytest.mark.parametrize("faults", [*([name] for name in FAULTS), list(FAULTS)], ids="+".join)


def meter(seed, faults, count=3):
    """Return true levels, readings with *count* faults, and the indexes of true readings between them."""
    rng = random.Random(seed)
    first = rng.choice([4, 64, 900, 50_000])
    rises = rng.choice([[0], [0, 0, 0, 0.25], [0.25, 0.5, 0.875]])
    levels = list(accumulate(rng.choices(rises, k=400), initial=first))
    readings = levels[: rng.randint(1, 9)]
    marks = [0]
    for _ in range(count):
        fault = FAULTS[rng.choice(faults)]
        for _ in range(rng.choice([1, 2, 5, 6, rng.randint(1, 100)])):
            readings.append(fault(levels[len(readings)], first, len(readings)))
        readings += levels[len(readings) : len(readings) + rng.randint(6, 15)]
        marks.append(len(readings) - 1)
    return levels, readings, marks


def results(readings, kind=None, max_per_hour=None, cuts=(), seconds=None):
    """Cut the series before these indexes, and give each part only the neighbours that the tables keep."""
    usable = [n for n, number in enumerate(readings) if number or kind != "total"]
    parts = []
    for start, stop in pairwise([0, *cuts, len(readings)]):
        before = [n for n in usable if n < start][-CONTEXT:]
        if kind == "total" and start and not before:
            before = [start - 1]
        indexes = np.array([*before, *range(start, stop), *[n for n in usable if n >= stop][:CONTEXT]])
        own = range(len(before), len(before) + stop - start)
        times = np.array(seconds)[indexes] if seconds else indexes * GAP_SECONDS
        level = next(filter(None, reversed(readings[:start])), 0)
        parts.append(Interval(np.array(readings, float)[indexes], times, own, kind, max_per_hour, level))
    return steps(parts)


def total_of(parts):
    amounts = [each.increase for each in parts]
    return None if None in amounts else sum(amounts)


def increase(*arguments):
    return total_of(results(*arguments))


@EACH_AND_ALL
def test_increases_add_up_between_true_readings_or_are_null(faults):
    silent = 0
    for seed in SEEDS:
        levels, readings, marks = meter(seed, faults)
        parts = results(readings, "total", cuts=[mark + 1 for mark in marks[1:-1]])
        if total_of(parts) is not None:
            silent += 1
            assert total_of(parts) == levels[marks[-1]] - levels[0]
            # A step of a skipped reading counts up to five readings later.
            for part, (a, b) in zip(parts, pairwise(marks), strict=True):
                assert abs(part.increase - (levels[b] - levels[a])) <= NEARBY * MAX_STEP
    assert silent >= {"night": len(SEEDS), "flicker": 150}.get("+".join(faults), 20)


@EACH_AND_ALL
def test_declaring_a_total_spoils_no_right_result(faults):
    right = 0
    for seed in SEEDS:
        levels, readings, marks = meter(seed, faults)
        if increase(readings) == levels[marks[-1]] - levels[0]:
            right += 1
            assert increase(readings, "total") == increase(readings), readings
    assert right >= 20


def test_faults_without_a_true_reading_between_them_never_spoil_a_total_silently():
    for seed in SEEDS:
        rng = random.Random(seed)
        levels, _, _ = meter(seed, [], count=0)
        readings = levels[:20]
        for n in range(5, rng.randint(7, 15)):
            readings[n] = rng.choice([*FAULTS.values()])(levels[n], levels[0], n)
        [result] = results(readings, "total")
        assert result.increase in (readings[-1] - readings[0], None), readings


@pytest.mark.parametrize("rule", [(None, None), ("counter", None), ("total", None), ("total", MAX_PER_HOUR)])
def test_any_cuts_give_the_result_of_the_whole_series(rule):
    for seed in SEEDS:
        _, readings, _ = meter(seed, list(FAULTS))
        [whole] = results(readings, *rule)
        parts = results(readings, *rule, sorted(random.Random(seed).sample(range(1, len(readings)), 15)))
        assert total_of(parts) == whole.increase
        for name in ("assumed_resets", "ignored_readings"):
            assert sum(getattr(each, name) for each in parts) == getattr(whole, name)
        for name in ("doubtful_step", "unexpected_fall"):
            assert max(getattr(each, name) or 0 for each in parts) == (getattr(whole, name) or 0)


@EACH_AND_ALL
@pytest.mark.parametrize("kind", [None, "total"])
def test_a_lifetime_total_is_right_or_null(faults, kind):
    """A small meter is left out, because its deep dip is just what a daily counter does."""
    for seed in SEEDS:
        levels, readings, marks = meter(seed, faults)
        if levels[0] >= 900:
            assert increase(readings, kind) in (levels[marks[-1]] - levels[0], None), readings


@pytest.mark.parametrize("fault", FAULTS)
def test_with_a_rate_a_fault_costs_at_most_two_steps_and_the_loss_is_unexplained(fault):
    for seed in SEEDS:
        levels, readings, marks = meter(seed, [fault], count=1)
        [result] = results(readings, "total", MAX_PER_HOUR)
        error = levels[marks[-1]] - levels[0] - result.increase
        assert result.unexplained == error, readings
        # The consumption behind a value that stands still arrives in one step, which is too fast.
        assert abs(error) <= 2 * MAX_STEP or fault == "stale", readings


def test_increase_and_unexplained_add_up_to_the_difference_of_the_readings_in_any_parts():
    signs = set()
    for rng in map(random.Random, SEEDS):
        seconds, readings = zip(*untidy_total(rng), strict=True)
        cuts = sorted(rng.sample(range(1, len(readings)), rng.randrange(15)))
        parts = results(readings, "total", MAX_PER_HOUR, cuts, seconds)
        sums = accumulate(each.increase + each.unexplained for each in parts)
        for stop, moved in zip([*cuts, None], sums, strict=True):
            numbers = [each for each in readings[:stop] if each] or [0]
            assert moved in (numbers[-1] - numbers[0], numbers[-1] - readings[0]), readings
        signs.update(np.sign([each.unexplained for each in parts]))
    assert signs == {-1, 0, 1}


@pytest.mark.parametrize(("max_per_hour", "at_exchange"), [(None, None), (MAX_PER_HOUR, 0)])
def test_an_exchanged_meter_goes_on_counting(max_per_hour, at_exchange):
    parts = results([5000, 5001, *range(3, 50)], "total", max_per_hour, cuts=[2, 3])
    assert [each.increase for each in parts] == [1, at_exchange, 46]


def test_a_young_total_counts_its_step_after_a_silence_only_with_a_rate():
    readings, seconds = [100, 100.001, 100.002, 400, 400.001], [0, 60, 120, 86_400, 86_460]
    assert increase(readings, "total", None, (), seconds) is None
    assert increase(readings, "total", 25, (), seconds) == pytest.approx(300.001)


@pytest.mark.parametrize(
    ("readings", "max_per_hour", "expected"),
    [
        ([0, 0, 0.2, 0.4, 0.4], None, 0.4),
        ([0, 0.01, 0.01, 0.01], None, 0.01),
        ([0, 2, 2, 2, 2, 2, 2, 2], None, 2),
        ([0, 5, 5, 0, 0, 6], None, 6),
        ([0, 0.15, 0.15, 0.15], None, None),  # a kettle, or a young total that has slept
        ([0, 1.523, 1.524, 1.525], None, None),
        ([0, 900, 901], None, None),
        ([0, 15.88, 17.61, 19.4], None, None),  # a used plug sends 0 when it is paired
        ([0, 14_000, 14_500], None, None),
        ([0, 0, 8000.1, 8000.1], None, 0),
        ([0, 0, 8000, 8001.2, 8002.4], None, 2.4),
        ([0, 0.15, 0.15], 30, 0.15),
        ([*[0] * 1000, 900, 901], 30, 1),
    ],
)
def test_a_total_that_starts_with_zeros(readings, max_per_hour, expected):
    for cuts in ((), range(1, len(readings))):
        assert increase(readings, "total", max_per_hour, cuts) == pytest.approx(expected)


def test_a_total_that_had_a_level_before_its_zeros_is_not_new():
    [result] = steps([Interval(np.array([0, 0, 2.0, 3]), np.arange(4), range(2, 4), "total", level=1.5)])
    assert result.increase == 1


def test_a_change_from_watt_hours_to_kilowatt_hours_is_no_reset():
    assert increase([57_000, 57_100, 57.2, 57.3]) is None


def test_a_new_plug_is_right_or_null():
    right = 0
    for rng in map(random.Random, SEEDS):
        digits, most = rng.choice([2, 3]), rng.choice([0.01, 0.2, 2])
        rises = [rng.uniform(0, most) * (rng.random() < 0.6) for _ in range(60)]
        readings = [0] * rng.randint(1, 30) + [round(each, digits) for each in accumulate(rises)]
        found = increase(readings, "total", None, sorted(rng.sample(range(1, len(readings)), 10)))
        assert found in (None, pytest.approx(readings[-1])), readings
        right += found is not None
    assert right >= 0.9 * len(SEEDS)


@pytest.mark.parametrize(
    ("readings", "expected"),
    [
        ([603_743, 605_315, 303_343, 607_958, 609_414], None),
        ([603_743, 605_315, 30_343, 607_958, 609_414], None),
        ([151_100, 152_600, 154_189, 185_787, 157_254, 158_800], None),
        ([603_743, 605_315, 900, 2400], 3972),
        ([250, 500, 750, 1000, 250, 500], 1250),
        ([0, 0, 8, 8, 8, 3, 3], 11),
        ([2000, 2001, 150, 151, 152], 153),  # a kettle boils just after the reset
    ],
)
def test_a_counters_false_reading_is_no_reset_however_seldom_it_reports(readings, expected):
    assert increase(readings, "counter", None, (), [1800 * n for n in range(len(readings))]) == expected


@pytest.mark.parametrize(
    ("readings", "expected"),
    [
        ([0, 0, *[120] * 5, 0, 0, *[150] * 5, 0, 0, *[180] * 3], 450),  # batches
        ([0, 0, *[120] * 4, 0, 0, *[120] * 4, 0, 0, 120], 360),
        ([0, *[120] * 20, 0, 0, 0, *[125] * 20], 245),
        ([0, 0, 500, 500, 1000, 500, 500, 500, 0], 1500),  # no spike, but a use on each side of a reset
        ([52_000, 52_001, 0, 52_002, 52_003], 3),
        ([*[2350] * 20, 0, 0, *[2350] * 20], 0),
        ([460, 470, 480, 490, 0, 0, 520, 530], 70),
        ([5000, 5001, 65_535, 5002, 5003], 3),
        ([0, 5, 5, 5328, 5, 10], 10),
    ],
)
def test_a_counters_brief_reset_counts_and_its_brief_false_reading_does_not(readings, expected):
    for cuts in ((), range(1, len(readings))):
        assert increase(readings, "counter", None, cuts, [60 * n for n in range(len(readings))]) == expected


def test_a_counters_return_from_a_dip_is_no_consumption_of_the_next_day():
    readings = [603_743, 605_315, 303_343, 607_958, 609_414]
    parts = results(readings, "counter", None, [3], [1800 * n for n in range(5)])
    assert [each.increase for each in parts] == [None, None]


@pytest.mark.parametrize("kind", [None, "total"])
@pytest.mark.parametrize(("step", "is_known"), [(2.6, True), (260, False)])
def test_a_plug_that_was_offline_goes_on_at_its_pace(kind, step, is_known):
    readings = [round(52.101 + n * 0.005 + step * (n > 9), 3) for n in range(20)]
    seconds = [300 * n + 42 * 3600 * (n > 9) for n in range(20)]
    expected = pytest.approx(readings[-1] - readings[0]) if is_known else None
    assert increase(readings, kind, None, (), seconds) == expected


def verdicts(meter, kind, max_per_hour=None):
    """Return the verdicts on the meter's days, each computed from intervals of ten minutes."""
    cuts = [n for n, (a, b) in enumerate(pairwise(meter.seconds), 1) if a // 600 != b // 600]
    parts = results(meter.numbers, kind, max_per_hour, cuts, meter.seconds)
    days = {}
    for start, part in zip([0, *cuts], parts, strict=True):
        days.setdefault(str(meter.seconds[start] // 86_400), []).append(part)
    return {verdict(total_of(days[day]), true, meter.slack) for day, true in meter.days.items()}


@pytest.mark.parametrize("meter", [each for each in METERS if each.ordinary], ids=lambda each: each.name)
def test_an_ordinary_meter_is_never_wrong_and_its_declaration_makes_it_right(meter):
    assert "wrong" not in verdicts(meter, meter.built_in) | verdicts(meter, meter.kind)
    declared = [verdicts(meter, meter.kind), verdicts(meter, meter.kind, meter.max_per_hour)]
    assert {"right"} in declared or meter.name in WITHOUT_REMEDY


def test_only_this_unusual_meter_is_wrong():
    kinds = {"total": "total", "counter": "counter", "mixed": None}
    wrong = {
        each.name for each in METERS for kind in (None, kinds[each.kind]) if "wrong" in verdicts(each, kind)
    }
    assert wrong == {"Tasmota total doubles at a restart"}


@pytest.mark.parametrize("kind", [None, "total"])
@pytest.mark.parametrize(
    ("readings", "expected"),
    [
        ([14.2, 14.2, 14.21, 14.21] * 10, 0.01),
        ([900, 901, 650, 650, 902, 903], 3),
        ([92.4, 92.4, 92.8, 68258.2, 68258.2, 92.8, 93.2, 93.2], 0.8),
        ([100, 100.1, 87, 87, 100.2, 100.3], 0.3),
        ([1, 2, 1e308, -1e308, 3], None),
    ],
)
def test_false_values_are_no_consumption(readings, expected, kind):
    assert increase(readings, kind) == pytest.approx(expected)


def test_a_meter_that_was_exchanged_during_a_silence_is_named_despite_its_rate():
    week = 7 * 86400
    seconds = np.array([0, 300, week, week + 300])
    [result] = steps([Interval(np.array([3000.0, 3001, 3, 4]), seconds, range(4), "total", 30)])
    assert result.unexpected_fall == 2998


def check_each_round_is_null(parts, count):
    """The ends have too few neighbours."""
    starts = range(CONTEXT, len(parts) - CONTEXT)
    assert [start for start in starts if total_of(parts[start : start + count]) is not None] == []


@pytest.mark.parametrize("kind", [None, "total"])
@pytest.mark.parametrize("levels", [(100, 5000), (5000, 3000), (1, 50), (100, 900, 5000), (5000, 900, 100)])
def test_the_steps_between_meters_that_share_a_series_are_no_consumption(levels, kind):
    readings = [level + n / 8 for n in range(30) for level in levels]
    parts = results(readings, kind, cuts=range(1, len(readings)))
    check_each_round_is_null(parts, len(levels))


@pytest.mark.parametrize("kind", [None, "total", "counter"])
@pytest.mark.parametrize(
    "meters",
    [
        [(1000, 1 / 8), (1050, 1 / 4)],
        [(1050, 1 / 8), (1000, 0)],
        [(1000.25, 0), (1050.25, 0)],
        [(50_000, 1), (50_100, 2), (50_300, 1)],
        [(50_300, 1), (50_200, 0), (50_100, 2), (50_000, 1)],
    ],
)
def test_the_steps_between_meters_with_similar_readings_are_no_consumption(meters, kind):
    readings = [level + n * rise for n in range(15) for level, rise in meters]
    parts = results(readings, kind, cuts=range(1, len(readings)))
    assert increase(readings, kind) is None
    check_each_round_is_null(parts, len(meters))


def test_similar_meters_that_report_at_random_have_no_increase():
    for rng in map(random.Random, SEEDS):
        levels = [1000, 1040, 1080][: rng.randint(2, 3)]
        assert increase([rng.choice(levels) + n / 64 for n in range(144)]) is None


def test_one_meter_that_often_falls_keeps_its_increase_with_a_rate():
    net_meters = [
        [round(each, 2) for each in accumulate((rng.gauss(0, 0.3) for _ in range(300)), initial=5000)]
        for rng in map(random.Random, SEEDS)
    ]
    young_and_idle = [0.5, 0.51] * 20
    two_dips = [900, 850, 901, 850, 902, 903]
    for readings in (*net_meters, young_and_idle, two_dips):
        expected = pytest.approx(readings[-1] - readings[0])
        assert increase(readings) in (None, expected) and increase(readings, "total", 2000) == expected
