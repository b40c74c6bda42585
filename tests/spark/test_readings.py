"""The sensor tables against a reference in pandas, and the advice on times and qualities."""

import json
import random
import shutil
import tomllib
from datetime import UTC, datetime
from itertools import count, product
from zoneinfo import ZoneInfo

import numpy as np
import pandas as pd
import pytest
from pyspark.sql import functions as F

from broker.message_log.line import MessageRecord, Publisher
from spark.frames import decode, read_log, readings, summarize
from spark.gold.meters import Interval, steps
from spark.gold.quality import add_doubts
from spark.page.text import warnings
from spark.silver.doubts import advice
from spark.silver.sparkplug import CODES, Metric, Payload, encode
from tests.spark import jvm
from tests.spark.decoding import NOON, RULE, SECOND, sparkplug
from tests.spark.lake import Lake, is_killed

FULL = pytest.mark.full
NOW = NOON // SECOND
DAY = 86_400
SUMMER_ENDS = int(datetime(2021, 10, 31, 1, tzinfo=UTC).timestamp())  # and the month, a day later
METERS = RULE | {
    "schema": "v STRING",
    "event_time": {"path": "at", "zone": "Europe/Berlin", "pattern": "%d.%m.%Y %H:%M:%S"},
    "quality": {"path": "q", "good": [192]},
    "faults": [-127],
}
STATISTICS = ["count", "sum", "min", "max", "first_value", "last_value", "increase"]
STATISTICS += ["assumed_resets", "ignored_readings", "mean_by_time"]
KINDS = ("total", "counter", "gauge")  # also the topics that declare them
FLEET = METERS | {"name": "fleet", "filter": "fleet", "payload_tags": ["id"]}
RULES = [*(METERS | {"name": kind, "filter": kind, "meters": {"v": kind}} for kind in KINDS), FLEET, METERS]


def random_stream(rng, fleet_size):
    """Return messages of meters in the order of arrival. `stated` is the true time of the device's clock."""
    messages = []
    for series in (*"abc", *KINDS):
        level = rng.randrange(100)
        starts = [SUMMER_ENDS + shift for shift in (-2 * DAY, -4200, -600, 3000, DAY - 4200, 3 * DAY)]
        times = [start + rng.randrange(0, 1200, 100) for start in rng.sample(starts, 5) for _ in range(8)]
        dusk = rng.randrange(20)
        for index, time in enumerate(sorted(times)):
            is_night = series in ("c", "total", "counter") and dusk <= index < dusk + 15
            level = rng.randrange(3) if rng.random() < 0.1 else level + rng.randrange(4)
            message = {
                "series": series,
                "stated": rng.choice([time] * 8 + [None, 60]),
                "v": str(rng.choice([0 if is_night else level] * 8 + [-127, "off line"])),
                "q": rng.choice([192] * 7 + [0]),
                "seq": rng.randrange(2),
            }
            # In the hour that will repeat, only a prompt arrival shows which time is meant.
            # Several numbers for one time that arrive far apart would show a stuck clock.
            is_prompt = -3600 <= time - SUMMER_ENDS < 0 or times.count(time) > 1
            delays = [1] if is_prompt else [1, 1, 1, 3007, 6 * DAY + 13]
            for _ in range(rng.choice([1, 1, 2, 3])):
                messages.append(message | {"arrival": time + rng.choice(delays), "client": rng.choice("xxy")})
    for turn, device in product(range(3), range(fleet_size)):
        time = SUMMER_ENDS + DAY - 4200 + turn * 400 + device // 10
        message = {
            "series": f"fleet id={device}",
            "stated": time,
            "v": str(device + rng.randrange(9)),
            "q": 192,
        }
        messages.append(message | {"arrival": time + rng.choice([1, 1, 3000]), "client": "x"})
    return sorted(messages, key=lambda each: each["arrival"])


def publish(lake, messages):
    records = []
    for each in messages:
        local = each["stated"] and datetime.fromtimestamp(each["stated"], ZoneInfo("Europe/Berlin"))
        payload = {"v": each["v"], "q": each["q"], "at": local and f"{local:%d.%m.%Y %H:%M:%S}"}
        topic, _, device = each["series"].partition(" id=")
        data = json.dumps(payload | {"id": device, "seq": each.get("seq", 0)}).encode()
        records.append(
            MessageRecord(each["arrival"] * SECOND, topic, 0, Publisher(each["client"], 1, 5, None), data)
        )
    lake.write(*records)


def replaced_time(rows, row):
    """Return the time of a reading whose clock was not set."""
    others = rows[rows.timed & (rows.series == row.series) & (rows.arrival // 3600 == row.arrival // 3600)]
    clocks = [(each.Index, (each.time, each.time - each.arrival)) for each in others.itertuples()]
    newest = max((clock for index, clock in clocks if index < row.Index), default=None)
    following = next((clock for index, clock in clocks if index > row.Index), None)
    time = row.arrival + (newest or following or (0, 0))[1]
    return min(time, following[0]) if newest and following and following[0] >= newest[0] else time


def steps_of(kind, levels, times, own):
    """Return the increase, resets and ignored readings of the indexes *own*, from the whole series."""
    if kind == "gauge":
        return None, 0, 0
    whole = Interval(np.array(levels, float), np.array(times), own, kind if kind in KINDS else None)
    [result] = steps([whole])
    return result.increase, result.assumed_resets, result.ignored_readings


def rounded(number):
    return None if pd.isna(number) else round(float(number), 7)


def intervals_of(numbers):
    numbers = numbers.assign(start=numbers.time // 600 * 600).sort_values("series", kind="stable")
    is_night = (numbers.series == "total") & (numbers.number == 0)
    zeros = numbers[is_night].groupby(["series", "start"]).size().to_dict()
    numbers = numbers[~is_night]
    series = {name: (list(rows.number), list(rows.time)) for name, rows in numbers.groupby("series")}
    groups = numbers.groupby(["series", "start"])
    table = groups.number.agg(["count", "sum", "min", "max", "first", "last"])
    found = []
    for (name, start), *figures in table.itertuples():
        levels, times = series[name]
        figures += steps_of(name, levels, times, range(*np.searchsorted(times, [start, start + 600])))
        each_second = np.searchsorted(times, np.arange(max(start, times[0]), start + 600), "right") - 1
        figures[-1] += zeros.get((name, start), 0)
        found.append((name, start, *map(rounded, (*figures, np.take(levels, each_second).mean()))))
    return sorted(found)


def reference(messages):
    """Return the counts of the audit, the intervals and the latest values."""
    rows = pd.DataFrame([{"seq": 0} | each for each in messages])
    rows["timed"] = (rows.arrival - rows.stated.astype(float)).between(-300, 366 * DAY)
    rows["time"] = rows.stated.where(rows.timed, rows.arrival).astype(int)
    for row in list(rows[~rows.timed & rows.stated.notna()].itertuples()):
        rows.loc[row.Index, "time"] = replaced_time(rows, row)
    rows["number"] = pd.to_numeric(rows.v, errors="coerce")
    good = rows[(rows.q == 192) & (rows.number != -127)]
    used = good[~(good.timed & good.duplicated(["series", "time", "v", "timed", "seq"]))]
    used = used.sort_values("time", kind="stable")
    numbers = used.dropna(subset="number")
    states = good[good.index.isin(used.index) | (good.arrival - good.time <= 3600)]
    states = states.sort_values("time", kind="stable")
    return (
        [len(used), len(good) - len(used), len(rows) - len(good), sum(~used.timed)],
        intervals_of(numbers),
        sorted(states.groupby("series")[["time", "v"]].last().itertuples(name=None)),
    )


def as_intervals(rows):
    numeric = (row for row in rows if row["count"])
    return sorted(
        (row["series"], row["event_time"].timestamp(), *(rounded(row[name]) for name in STATISTICS))
        for row in numeric
    )


def check(lake, messages, before_deletion=None):
    counts, intervals, latest = reference(messages)
    quality = lake.rows("gold/quality")
    assert [sum(row[name] for row in quality) for name in ("used", "repeated", "bad", "by_arrival")] == counts
    rows = lake.rows("gold/intervals")
    if before_deletion:
        # A step that only the deleted readings explain keeps its earlier result.
        settled = {(row["series"], row["event_time"].timestamp()) for row in rows if row["carried"] == 0}
        earlier = {each[:2]: each for each in reference(before_deletion)[1]}
        intervals = [earlier[each[:2]] if each[:2] in settled else each for each in intervals]
        rows = [
            row | {"increase": row["increase"] - row["carried"]} if row["carried"] else row for row in rows
        ]
    assert as_intervals(rows) == intervals
    found = [(row["series"], row["time"].timestamp(), row["text"]) for row in lake.rows("gold/latest")]
    assert sorted(found) == latest
    for row in (*rows, *lake.rows("gold/latest")):
        assert " id=".join([row["topic"], *dict(row["tags"]).values()]) == row["series"]
    assert sum(row["sum"] for row in lake.rows("gold/values")) == sum(each[3] for each in intervals)


def check_batches(lake, seed, batches, fleet_size=3):
    rng = random.Random(seed)
    messages = random_stream(rng, fleet_size)
    start = 0
    for end in (*sorted(rng.sample(range(10, len(messages)), batches - 1)), len(messages)):
        publish(lake, messages[start:end])
        lake.decode(*RULES).update_sensors()
        check(lake, messages[:end])
        start = end
    return messages


@pytest.mark.parametrize(
    ("seed", "batches", "fleet_size"),
    [(0, 2, 3), *(pytest.param(*case, marks=FULL) for case in ((1, 1, 300), (2, 3, 3000), (3, 8, 50)))],
)
def test_tables_agree_with_pandas_after_each_batch(spark, tmp_path, seed, batches, fleet_size):
    lake = Lake(spark, tmp_path)
    check_batches(lake, seed, batches, fleet_size)
    assert not (lake.out / "gold" / "rates").exists()


@FULL
def test_functions_deletions_and_rebuilt_tables_agree_with_pandas(spark, tmp_path):
    lake = Lake(spark, tmp_path)
    with jvm.as_if_large(spark):
        messages = check_batches(lake, 4, 2)
    points = decode(read_log(spark, lake.log), tmp_path / "rules.toml").points
    assert as_intervals(summarize(points).collect()) == reference(messages)[1]
    lake.pipeline().delete(clients="y")
    messages = [each for each in messages if each["client"] != "y"]
    check(lake, messages)
    lake.pipeline().delete(before="2021-10-31")
    earlier, messages = messages, [each for each in messages if each["arrival"] >= SUMMER_ENDS - 3600]
    check(lake, messages, before_deletion=earlier)
    shutil.rmtree(lake.out / "gold" / "sensor_days")
    lake.pipeline().update_sensors()
    check(lake, messages)
    lake.pipeline().delete(topics="#")
    assert [lake.rows(f"gold/{name}") for name in ("readings", "intervals", "latest")] == [[], [], []]


@FULL
def test_a_late_reading_corrects_a_later_month_despite_kills(spark, tmp_path):
    lake = Lake(spark, tmp_path)
    messages = [
        {"series": "a", "stated": NOW - age * DAY, "v": v, "q": 192, "arrival": NOW + n * 3600, "client": "x"}
        for n, (age, v) in enumerate([(90, "10"), (0, "30"), (45, "14")])
    ]
    publish(lake, messages[:2])
    lake.decode(METERS).update_sensors()
    publish(lake, messages[2:])
    pipeline = lake.decode(METERS)
    step = next(step for step in count(0, 4) if not is_killed(pipeline.update_sensors, step))
    assert step > 16
    check(lake, messages)


def test_the_increase_tells_resets_from_small_falls_glitches_and_unset_clocks(spark, tmp_path):
    meters = {  # the levels and the increase
        "small fall": ((500, 503, 502, 504), 4),
        "reset": ((123, 128, 0, 5), 10),
        "reset of a large meter": ((1008, 1009, 0, 1, 2), 3),
        "reset of a small meter": ((2, 3, 0, 1, 2, 3, 4), 5),
        "cycles": ((0, 3, 6, 0, 4, 8, 0), 14),
        "dip": ((*range(1000, 1010), 0, *range(1010, 1020)), 19),
        "early dip": ((*range(1000, 1010), 0, *range(1010, 1090)), 89),
        "long dip": ((1008, 1009, 0, 0, 0, 0, 0, 1010), 2),
        "shallow dip": ((1008, 1009, 700, 701, 1010), 2),
        "frequent dips": ((1000, 0, 1001, 0, 0, 1002, 0, 1003), 3),
        "spike": ((*range(10, 20), 550, *range(20, 30)), 19),
        "long spike": ((18, 19, 550, 551, 550, 20), 2),
        "frequent spikes": ((10, 11, 12, 999, 13, 14, 999, 15, 16, 999, 17, 18), 8),
        "below zero": ((0, -1, -2, -100, -130), -130),
        "spike and zero": ((18, 19, 550, 0, 20, 21), 3),
        "zero and spike": ((18, 19, 0, 550, 20, 21), 3),
        "unset clock": (range(100, 111), 10),
    }
    slow = {  # hours apart
        "twice a day": ((0, 5, 0, 6, 0, 5, 0), 16),
        "same each day": ((0, 20) * 7, 140),
        "washer": ((0, 5, 10, 0, 6, 11, 0, 12, 0, 13), 46),
        "light day, heavy day": ((18, 19, 20, 0, 19, 38, 57), 59),
        "no zero": ((33, 66, 99, 35, 70, 104), 170),
        "slow dips": ((1008, 1009, 0, 1010, 0, 1011, 1012), 4),
    }
    cases = {(name, gap): case for name, case in meters.items() for gap in (1, 250, 600)}
    cases |= {(name, 7200): case for name, case in slow.items()}
    lake = Lake(spark, tmp_path)
    lake.publish(
        *(
            (f"{name}/{gap}", {"ts": "1970-01-01T00:00:09Z" if v == 105 else NOW - 2 * DAY + n * gap, "v": v})
            for (name, gap), (levels, _) in cases.items()
            for n, v in enumerate(levels)
        )
    )
    intervals = summarize(decode(read_log(spark, lake.log)).points)
    totals = intervals.groupBy("series").agg(F.expr("if(count(doubtful_step) = 0, sum(increase), NULL)"))
    found = dict(totals.collect())
    assert all(found[f"{name}/{gap}"] in (total, None) for (name, gap), (_, total) in cases.items()), found
    # These need a declaration, at some or all of their gaps.
    unclear = {"cycles", "long dip", "frequent dips", "long spike", "below zero"}
    unclear |= {"spike and zero", "zero and spike"}
    assert {name for name, gap in cases if found[f"{name}/{gap}"] is None} == unclear.union(slow)


@FULL
def test_daily_increases_survive_glitches_at_midnight_and_the_deletion_of_old_days(spark, tmp_path):
    meters = {  # the levels of two days, and the increase of each
        "steady": ((100, 109), (120, 131), [9, 22]),
        "dip": ((1008, 1009, 3), (3, 1010, 1011), [1, 2]),
        "spike": ((18, 19, 550), (20, 21), [1, 2]),
        "reset": ((1008, 1009), (1, 2), [1, 2]),
    }
    lake = Lake(spark, tmp_path)

    def send(day, *messages):
        lake.publish(*messages, at=NOON + (DAY // 2 - 300 + day * 600) * SECOND)
        lake.decode().update_sensors()

    def increases():
        days = pd.DataFrame(lake.rows("gold/intervals")).groupby(["series", "date"]).increase.sum()
        return {name: list(days[name]) for name in meters}

    for day in (0, 1):
        send(day, *((name, level) for name, case in meters.items() for level in case[day]))
    assert increases() == {name: case[2] for name, case in meters.items()}
    lake.pipeline().delete(before="2026-11-28")
    kept = {name: case[2][1:] for name, case in meters.items()}
    assert increases() == kept
    assert {row["previous_value"] for row in lake.rows("gold/intervals")} == {None}
    times = (NOW, "1970-01-01T00:00:09Z", NOW + 60)
    send(1, ("steady", 132), *(("clock", {"ts": time, "v": v}) for v, time in enumerate(times)))
    assert increases() == kept | {"steady": [23]}
    assert [row["number"] for row in lake.rows("gold/latest") if row["series"] == "clock"] == [2]


@FULL
def test_neither_an_outage_nor_a_burst_changes_the_usual_gap(spark, tmp_path):
    def minutes(age, count=20):
        return [age - 60 * n for n in range(count)]

    cases = {  # the ages of the readings, and the usual gap
        "back": ([100 * DAY, *minutes(4 * 3600)], 60),
        "just back": ([100 * DAY, *minutes(3600, 5)], 60),
        "outage": ([*minutes(9 * 3600), *minutes(6000)], 60),
        "outages": ([*minutes(3 * DAY), *minutes(9 * 3600), *minutes(6000)], 60),
        "hourly pairs": ([hour * 3600 - n for hour in range(1, 7) for n in (0, 1)], 3599),
        "daily pairs": ([day * DAY - n for day in range(1, 4) for n in (0, 1)], DAY - 1),
        "faster now": ([*range(40 * DAY, 20 * DAY, -DAY), *range(20 * DAY, 16 * DAY, -3600)], 3600),
        "new": (minutes(600, 3), 60),
        "two": ([7200, 3600], 3600),
        "one": ([3600], None),
    }
    lake = Lake(spark, tmp_path)
    lake.publish(*((name, [{"ts": NOW - age, "v": 1}]) for name, (ages, _) in cases.items() for age in ages))
    lake.publish(("broken", {"values": [{"id": "v", "v": 0, "q": False, "t": NOW}]}))
    pipeline = lake.decode()
    pipeline.update_sensors()
    latest = {row["series"]: row for row in lake.rows("gold/latest")}
    assert {name: row["usual_gap"] for name, row in latest.items()} == {
        name: gap for name, (_, gap) in cases.items()
    }
    assert (latest["back"]["silent_after"] - latest["back"]["time"]).total_seconds() == 600
    only_bad = "SELECT series FROM {rows} GROUP BY 1 HAVING bool_and(quality IN ('bad', 'fault'))"
    assert spark.sql(only_bad, rows=pipeline.table("gold/readings")).collect() == [("broken",)]


@FULL
def test_the_rule_for_a_quality_in_flat_json_leaves_out_the_bad_readings(spark, tmp_path):
    qualities = {  # the key, a good and a bad value, and how many of five readings are bad
        "da": ("quality", 192, 0, 3),
        "ua": ("Quality", 0, 0x8000_0000, 1),
        "flag": ("q", True, False, 1),
        "mostly false": ("q", True, False, 3),
        "word": ("status", "GOOD", "BAD", 3),
        "state": ("status", "running", "Bad_Timeout", 1),
    }
    others = {"signal": ("quality", 87, 86, 2), "pump": ("status", "running", "idle", 2)}
    lake = Lake(spark, tmp_path)
    for topic, (key, good, bad, bad_count) in (qualities | others).items():
        payloads = [{"t": 999, key: bad}] * bad_count + [{"t": 30, key: good}] * (5 - bad_count)
        lake.publish(*((topic, {"ts": NOW - n - 1} | each) for n, each in enumerate(payloads)))
    doubts = lake.decode().update_sensors()["doubts"]
    assert sorted(topic for each in doubts for topic in each["topics"]) == sorted(qualities)
    rules = [each["rule"] or each["possible_rule"] for each in doubts]
    (tmp_path / "rules.toml").write_text("\n".join(["builtin = true", *rules]))
    assert lake.decode(rules=tmp_path / "rules.toml").update_sensors()["doubts"] == []
    means = {row["series"]: row["mean"] for row in lake.rows("gold/intervals") if row["field"] == "t"}
    assert [means[topic] for topic in qualities] == [30] * len(qualities)


@pytest.mark.parametrize("shift", [None, 7200])
@pytest.mark.parametrize("guess", ["quality=0", "q=1", "=0", "quality=192", "status=GOOD"])
def test_the_rules_for_a_quality_and_a_clock_are_comments(guess, shift):
    sample = {"arrival": NOW, "stated": NOW - 7200, "unread_time": None}
    row = {"rule": "auto", "topic": "radio", "sample": sample, "used": 40, "by_arrival": 0}
    row |= {"implausible": 0, "unreadable": 0, "most_lag": 0, "shift": shift, "unjudged": guess}
    printed = warnings(advice(add_doubts([], [row], {"auto": {"format": "auto"}})))
    assert tomllib.loads(printed) == {}
    assert ("quality = {" in printed, "clock = " in printed) == (True, bool(shift))


@pytest.mark.parametrize(("zone", "suggested"), [("Asia/Dhaka", 'zone = "+00:00"'), ("BST", "")])
def test_a_shift_is_reported_even_if_the_stored_zone_is_unknown(zone, suggested):
    sample = {"arrival": NOW, "stated": NOW - 6 * 3600, "unread_time": None}
    row = {"rule": "r", "topic": "plug", "sample": sample, "used": 40, "by_arrival": 0}
    row |= {"implausible": 0, "unreadable": 0, "most_lag": 0, "shift": 6 * 3600, "unjudged": None}
    [doubt] = add_doubts([], [row], {"r": {"format": "json", "event_time": {"path": "t", "zone": zone}}})
    assert "steadily 6 h behind" in doubt.message
    assert suggested in doubt.possible if suggested else not doubt.possible


def test_time_doubts_keep_their_causes_apart_and_spare_good_times():
    def topic(name, unread_time=None, **counts):
        sample = {"arrival": NOW, "stated": 5, "unread_time": unread_time}
        nothing = {"implausible": 0, "unreadable": 0, "most_lag": 0, "shift": None, "unjudged": None}
        row = {"rule": "auto", "topic": name, "sample": sample, "used": 5, "by_arrival": sum(counts.values())}
        return nothing | row | counts

    topics = [
        topic("dotnet", "ts=/Date(5)/", unreadable=5),
        topic("unset", implausible=4),
        topic("meter", implausible=1),
        topic("garbled", "ts=?", unreadable=1),
    ]
    found = advice(add_doubts([], topics, {"auto": {"format": "auto"}}))
    assert [each["sample"] for each in found if each["topics"] == ["garbled"]] == ["ts = ?"]
    words = ("unreadable", "discards", "true times")
    assert {
        tuple(each["topics"]): (
            [word for word in words if word in each["message"]],
            bool(each["possible_rule"]),
        )
        for each in found
    } == {
        ("dotnet",): (["unreadable", "discards"], True),
        ("unset",): (["discards"], True),
        ("meter",): (["true times"], False),
        ("garbled",): (["unreadable", "true times"], False),
    }


@FULL
def test_a_state_that_returns_within_one_tick_is_the_latest(spark, tmp_path):
    on, off = ({"ts": NOW - 1, "state": state} for state in ("ON", "OFF"))
    lake = Lake(spark, tmp_path)
    lake.publish(("door", on), ("door", off), ("resent", on), ("resent", off), at=NOON - SECOND)
    lake.decode().update_sensors()
    lake.publish(("door", on), ("resent", on), ("resent", off), at=NOON)
    lake.decode().update_sensors()
    latest = {row["series"]: (row["number"], row["text"]) for row in lake.rows("gold/latest")}
    assert latest == {"door": (1, "ON"), "resent": (0, "OFF")}
    assert [(row["count"], row["sum"]) for row in lake.rows("gold/intervals")] == [(2, 1)] * 2


@FULL
def test_the_run_names_doubtful_topics_and_its_rules_settle_them(spark, tmp_path, capsys):
    payloads = {
        "history": {"time": "2015-02-02T14:19:00+00:00", "t": 1},
        "unset": {"time": "1970-01-01T00:00:09Z", "t": 1},
        "behind": {"ts": NOW - 9 * 3600, "t": 1},
        "dots": {"timestamp": "27.11.2026 13:00:00", "t": 1, "h": "40 %"},
        "slashes": {"timestamp": "11/27/2026 07:00:00 AM", "t": 1},
        "digits": {"time": 20261127120000, "t": 1},
        "zero": {"ts": 0, "t": 1},
        "month": {"time": "27 Nov 2026 12:00", "t": 1},
        "local": {"time": "2026-11-27 17:30:00", "t": 1},
        "influx": "oven,quality=192 t=21.5",
        "field": {"t": -999, "quality": "BAD"},
    }
    lake = Lake(spark, tmp_path)
    plug = ("tele/plug/SENSOR", {"Time": "2026-11-27T04:00:00", "t": 1})
    lake.publish(*payloads.items(), plug, ("fine", {"ts": NOW - 5000, "t": 1}), at=NOON + SECOND)
    report = lake.decode().report()
    assert {topic for each in report["doubts"] for topic in each["topics"]} == {*payloads}
    printed = "#" + capsys.readouterr().err.partition("# Check these topics")[2]
    assert "steadily 9 h behind" in printed and tomllib.loads(printed)
    confirmed = (each["possible_rule"] for each in report["doubts"])
    (tmp_path / "rules.toml").write_text("\n".join(["builtin = true", *confirmed]))
    pipeline = lake.pipeline(rules=tmp_path / "rules.toml")
    pipeline.redo()
    assert pipeline.report()["doubts"] == []
    times = {
        row["series"]: row["time"].timestamp() for row in lake.rows("gold/latest") if row["field"] == "t"
    }
    assert times == dict.fromkeys(["dots", "slashes", "digits", "month", "local"], NOW) | {
        "history": datetime(2015, 2, 2, 14, 19, tzinfo=UTC).timestamp(),
        "tele/plug/SENSOR": NOW + 1,
        "behind": NOW + 1,
        "unset": NOW + 1,
        "zero": NOW + 1,
        "influx measurement=oven quality=192": NOW + 1,
        "fine": NOW - 5000,
    }


def test_a_message_is_not_its_own_retry(spark, tmp_path):
    piece = {"ts": NOW, "pieces": 1}
    wrapped = {"ts": NOW, "values": {"pieces": 1}}
    metrics = [Metric("pieces", None, NOW * 1000, CODES["Int32"], 1)] * 2
    lake = Lake(spark, tmp_path)
    twice = [("list", [piece] * 2), ("senml", [{"n": "pieces", "t": NOW, "v": 1}] * 2)]
    twice.append(("spBv1.0/g/NDATA/e", encode(Payload(NOW * 1000, 1, metrics))))
    lake.publish(*twice, *twice, ("list", [piece]), ("gw", {"A": [wrapped], "B": [wrapped]}))
    lake.publish(("gw", {"B": [wrapped]}))
    sums = summarize(decode(read_log(spark, lake.log)).points).select("series", "sum").collect()
    assert dict(sums) == {"list": 2, "senml": 2, "group=g edge=e": 2, "gw device=A": 1, "gw device=B": 1}


def test_users_tags_are_not_mistaken_for_marks(spark, tmp_path):
    tags = ("quality=192", "quality=0", "quality=GOOD", "command=true", "_quality=bad", "quality=BAD")
    lake = Lake(spark, tmp_path)
    lake.publish(*(("t", f"m,{tag} v=1") for tag in tags))
    lake.publish(sparkplug("NBIRTH", "birth"), sparkplug("NDATA", "quality"))
    lake.publish(("old", {"ts": 1_422_886_740, "v": 1}))
    rows = readings(decode(read_log(spark, lake.log)).points, clock="device")
    found = rows.where("offset != 6").orderBy("offset", "number").collect()
    assert [row.used for row in found] == [True] * 5 + [False, False, True, False, True]
    assert (found[-1].time.year, found[-1].time_source) == (2015, "device")


@FULL
def test_a_stream_counts_a_timed_repeat_once(spark, tmp_path):
    lake = Lake(spark, tmp_path)
    lake.publish(*[("timed", {"ts": NOW, "mm": 5}), ("untimed", {"mm": 5})] * 2)
    lake.publish(*(("differing", {"ts": NOW, "mm": 5, "note": note}) for note in "aab"))
    batch = read_log(spark, lake.log)
    batch.write.parquet(str(tmp_path / "in"))
    points = decode(spark.readStream.schema(batch.schema).parquet(str(tmp_path / "in"))).points
    writer = summarize(readings(points, watermark="1 hour")).writeStream.format("memory").queryName("rain")
    writer.outputMode("update").trigger(availableNow=True).start().awaitTermination()
    assert dict(spark.sql("SELECT series, sum FROM rain").collect()) == {
        "timed": 5,
        "untimed": 10,
        "differing": 10,
    }


def test_three_lags_in_one_hour_are_a_backlog_and_two_are_not(spark, tmp_path):
    lake = Lake(spark, tmp_path)
    for topic, times in {"two": ("10:00", "10:30"), "three": ("10:00", "10:30", "11:00")}.items():
        lake.publish(*((topic, {"time": f"2026-11-27T{time}:00", "level": 1}) for time in times), at=NOON)
    lake.decode(zone="UTC").update_sensors()
    rows = (row for row in lake.rows("gold/readings") if row["field"] == "level")
    assert {(row["topic"], row["time"].hour) for row in rows} == {("two", 12), ("three", 10), ("three", 11)}
