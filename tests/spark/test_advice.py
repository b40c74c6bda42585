"""Pasting all that a run prints never makes right data wrong, and clear signs of bad readings are named."""

import tomllib
from datetime import UTC, datetime

import pytest

from spark.page.text import doubts as printed
from spark.silver.rules import rules_of
from tests.spark.decoding import NOON, SECOND, decoded
from tests.spark.lake import Lake
from tests.spark.test_facts import doubts_by_topic, facts, noise, pick, run

T = NOON // SECOND - 60
BAD = 0x8000_0000


def iso(second):
    return datetime.fromtimestamp(second, UTC).isoformat()


def databus(n, qc=3):
    levels = {"101": 20.5, "102": 1500.5, "103": 4.5}
    entries = enumerate(levels.items())
    return {
        "seq": n,
        "vals": [{"id": id, "qc": qc, "ts": iso(T + n - k), "val": v} for k, (id, v) in entries],
    }


# Topics whose data is right as it is, with words of the condition of the rule that would spoil it.
INNOCENT = {
    "sensors in a list": ('payload_tags = ["id"]', databus),
    "late upload": ("never sent late", lambda n: {"ts": T - 3540 + n, "t": 20.5}),
    "forecast": ("never sent late", lambda n: {"ts": T + 7260 + n, "t": 20.5}),
    "next service": ("when the reading was taken", lambda n: {"due": iso(T + 100 + n), "t": 20.5}),
    "leading count": ("when the reading was taken", lambda n: f"{T - 5000 + n};20.5"),
    "late local time": ("form and zone", lambda n: {"time": f"2026-11-27 11:00:{n:02}", "t": 20.5}),
    "clock at its build date": ("old readings", lambda n: {"ts": 1_500_000_000 + n, "t": 20.5}),
    "bus behind a radio": (
        "several sensors behind it",
        lambda n: {"info": {"devEui": "0a"}, "slave_addr": f"s{n % 2}", "t": 20.5 - 40 * (n % 2)},
    ),
    "radio link": ("good values", lambda n: {"quality": 170 + n, "t": 20.5}),
    "air": ("good values", lambda n: {"quality": pick(n, "good", "fair", "bad"), "pm": 20.5}),
    "two columns": ("two readings need", lambda n: f"{20 + n},43"),
}
# Topics with two bad readings, and the good values that the commented rule lists.
QUALITIES = {
    "status": (lambda n: {"Status": BAD, "Val1": 0} if n in (4, 9) else {"Status": 0, "Val1": 12.5}, [0]),
    "qc": (lambda n: {"qc": 0, "Val1": 0} if n in (4, 9) else {"qc": 3, "Val1": 12.5}, [3]),
    "mostly bad": (lambda n: {"qc": 0, "Val1": 0} if n > 2 else {"qc": 3, "Val1": 12.5}, [3]),
    "own/qc": (lambda n: {"qc": 0, "Val1": 0} if n in (4, 9) else {"qc": 3, "Val1": 12.5}, [3]),
}
QUIET = {
    "machine": lambda n: {"temp": 61.3 + noise(n), "load": pick(n, *range(10, 91, 8))},
    "data value": lambda n: {"Status": BAD * (n == 4), "Value": 12.5},
    "http": lambda n: {"status": pick(n, 200, 404), "ms": 12.5},
    "all good": lambda n: {"qc": 3, "Val1": 12.5},
}
OTHERS = {
    "bad entries": lambda n: databus(n, qc=0 if n == 4 else 3),
    "stray json": lambda n: {"t": "21,5 C" if n == 7 else 20.25 + n},
    "stray bare": lambda n: "21,5 C" if n == 7 else 20.25 + n,
    "rooms": lambda n: [{"ts": T + n - k, "room": room, "t": 20.5} for k, room in enumerate("abc")],
}


@pytest.fixture(scope="module")
def survey(shared_session, tmp_path_factory):
    lake = Lake(shared_session.get(), tmp_path_factory.mktemp("advice"))
    makers = {name: case[1] for name, case in INNOCENT.items()} | QUIET | OTHERS
    makers |= {name: case[0] for name, case in QUALITIES.items()}
    lake.publish(*((name, each) for name, make in makers.items() for each in run(make, 30)))
    rules = lake.folder / "own.toml"
    rules.write_text('builtin = true\n[[rule]]\nname = "own"\nfilter = "own/#"\nformat = "json"\n')
    return lake, doubts_by_topic(lake.decode(rules=rules).update_sensors())


@pytest.mark.parametrize("topic", INNOCENT)
def test_a_rule_that_could_spoil_right_data_is_a_comment_with_its_condition(survey, topic):
    text = printed(survey[1][topic])
    assert tomllib.loads(text) == {}
    assert INNOCENT[topic][0] in text and "# [[rule]]" in text


def test_the_condition_for_a_list_leads_to_a_series_for_each_sensor(survey):
    [doubt] = survey[1]["sensors in a list"]
    rules = rules_of(tomllib.loads(doubt["possible_rule"] + '\npayload_tags = ["id"]'))
    points = decoded(run(databus, 1)[0], *rules, topic="sensors in a list")
    found = {series[-3:]: (number, time) for series, field, number, time in points if field == "val"}
    assert found == {"101": (20.5, T), "102": (1500.5, T - 1), "103": (4.5, T - 2)}


def test_a_unix_time_is_not_just_blamed_on_its_zone(survey):
    assert "sent late" in survey[1]["late upload"][0]["message"].partition("Use the rule")[0]


@pytest.mark.parametrize("topic", QUALITIES)
def test_a_bad_code_under_qc_or_status_draws_a_warning(survey, topic):
    [doubt] = (each for each in survey[1].get(topic, ()) if each["kind"] == "quality")
    [rule] = tomllib.loads(doubt["possible_rule"])["rule"]
    assert doubt["warning"] and rule["quality"]["good"] == QUALITIES[topic][1]


def test_a_bad_entry_draws_a_warning_but_no_rule_for_its_whole_list(survey):
    [doubt] = (each for each in survey[1]["bad entries"] if each["kind"] == "quality")
    assert doubt["warning"] and "records" in doubt["message"] and not doubt["possible_rule"]


@pytest.mark.parametrize("topic", QUIET)
def test_ordinary_numbers_draw_no_doubt(survey, topic):
    assert topic not in survey[1]


@pytest.mark.parametrize(("topic", "field"), [("stray json", "t"), ("stray bare", "value")])
def test_one_text_among_numbers_is_a_fact(survey, topic, field):
    assert facts(survey[0])[topic]["unread_numbers"] == [field]
    assert not any(doubt["rule"] for doubt in survey[1].get(topic, ()))


def test_a_doubt_does_not_take_records_for_messages(survey):
    [doubt] = survey[1]["rooms"]
    assert doubt["message"].startswith('"room" has 3 values, but')
