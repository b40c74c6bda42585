"""An edited rule changes no stored figure until the user asks, and each run names it until then."""

import pytest

from spark import __main__ as command
from spark.pipeline import render
from tests.spark.decoding import NOON, SECOND
from tests.spark.lake import Lake

FULL = pytest.mark.full
HOUR = 3600 * SECOND


def rule(name, **keys):
    return {"name": name, "filter": name} | keys


def csv(name, *columns, **keys):
    return rule(name, format="csv", columns=columns, **keys)


def numbers(lake, topic, field):
    rows = (row for row in lake.rows("gold/readings") if row["used"])
    return [row["number"] for row in rows if (row["topic"], row["field"]) == (topic, field)]


def named(lake, capsys, *rules):
    """Run, and return the rules that the run names."""
    capsys.readouterr()
    lake.decode(*rules).update_sensors()
    return [line.split()[1] for line in capsys.readouterr().err.splitlines() if "was edited" in line]


def test_swapped_columns_wait_for_the_users_answer(spark, tmp_path, capsys):
    lake = Lake(spark, tmp_path)
    for half_hours, changed in enumerate(("21.5,48", "48,21.5")):
        lake.publish(("changed", changed), ("wrong", "48,21.5"), at=NOON + half_hours * HOUR // 2)
    assert named(lake, capsys, csv("changed", "t", "rh"), csv("wrong", "t", "rh")) == []
    rules = (csv("changed", "rh", "t"), csv("wrong", "rh", "t"))
    for _ in range(2):
        assert named(lake, capsys, *rules) == ["changed", "wrong"]
    assert (numbers(lake, "changed", "t"), numbers(lake, "wrong", "t")) == ([21.5, 48], [48, 48])
    page = render(lake.pipeline(*rules).report(), "html")
    assert "pill warn" in page and "t of wrong: Rule wrong was edited" in page
    lake.pipeline(*rules).redo("wrong")
    assert named(lake, capsys, *rules) == ["changed"]
    lake.pipeline(*rules).redo("changed", since="2026-11-27T13:16+01:00")
    # A later edit does not ask again about the messages from before the change.
    assert named(lake, capsys, rules[0] | {"meters": "gauge"}, rules[1]) == []
    assert numbers(lake, "changed", "t") == numbers(lake, "wrong", "t") == [21.5, 21.5]


def test_redo_changes_only_what_arrived_in_its_period(spark, tmp_path, capsys):
    lake = Lake(spark, tmp_path)
    for quarter in range(4):
        lake.publish(("climate", "48,21.5"), at=NOON + quarter * HOUR // 4)
    lake.decode(csv("climate", "t", "rh"))
    edited = csv("climate", "rh", "t")
    lake.pipeline(edited).redo("climate", since="2026-11-27T12:15", until="2026-11-27T12:45")
    capsys.readouterr()
    lake.decode(edited).update_sensors()
    assert numbers(lake, "climate", "t") == [48, 21.5, 21.5, 48]
    notice = capsys.readouterr().err
    assert "that arrived up to 2026-11-27 12:45 UTC" in notice
    assert "its first new message arrived" in notice


def test_kept_rows_take_meters_and_faults_and_their_advice_keeps_the_name(spark, tmp_path):
    lake = Lake(spark, tmp_path)
    for hour, energy in enumerate((8000.5, 8001.5, 0, 0, 8002.5)):
        lake.publish(("solar", f"{energy},{20 if hour else -127}"), at=NOON + hour * HOUR)
    lake.decode(csv("solar", "energy", "t"))
    lake.publish(("solar", {"energy": 8003.5, "t": 20}), at=NOON + 5 * HOUR)
    edited = rule("solar", format="json", faults=[-127])
    [doubt] = (each for each in lake.decode(edited).update_sensors()["doubts"] if each["warning"])
    assert numbers(lake, "solar", "t") == [20] * 5
    (tmp_path / "pasted.toml").write_text(doubt["possible_rule"].replace("KIND", "total"))
    lake.decode(rules=tmp_path / "pasted.toml").update_sensors()
    assert [row["increase"] for row in lake.rows("gold/latest") if row["field"] == "energy"] == [3]
    assert lake.rows("quarantine/payloads") == []


@FULL
def test_other_edits_that_keep_rows_are_named_too(spark, tmp_path, capsys):
    def rules(schema, zone, *columns):
        clock = rule("clock", format="json", event_time={"path": "at", "zone": zone})
        return rule("door", format="json", schema=schema), clock, csv("renamed", *columns)

    lake = Lake(spark, tmp_path)
    lake.publish(("door", {"badge": 7, "open": 1}), ("clock", {"at": "2026-11-27T11:50:00", "t": 20}))
    lake.publish(("renamed", "20,60"))
    lake.decode(*rules("badge INT, open INT, note STRING", "UTC", "t", "h"))
    edited = rules("open INT, note STRING", "+01:00", "hum", "temp")
    assert named(lake, capsys, *edited) == ["clock", "door", "renamed"]
    assert (numbers(lake, "renamed", "t"), numbers(lake, "renamed", "temp")) == ([20], [])
    assert {row["time"].hour for row in lake.rows("gold/readings") if row["topic"] == "clock"} == {11}
    lake.pipeline(*edited).redo(["clock", "door", "renamed"])
    assert named(lake, capsys, *edited) == [] and numbers(lake, "door", "badge") == []
    assert {row["time"].hour for row in lake.rows("gold/readings") if row["topic"] == "clock"} == {10}


@FULL
def test_the_usual_command_takes_the_answer(spark, tmp_path, monkeypatch, capsys):
    lake = Lake(spark, tmp_path)
    for hour, payload in enumerate(("21.5,48", "48,21.5")):
        lake.publish(("climate", payload), at=NOON + hour * HOUR)
    lake.decode(csv("climate", "t", "rh"))
    lake.pipeline(csv("climate", "rh", "t"))
    monkeypatch.chdir(tmp_path)
    usual = ["--log", "log", "--out", "out", "--schemas", "rules.toml", "--sensors-only"]
    assert command.main([*usual, "--rule", "climate"]) == 2
    assert command.main([*usual, "--redo", "--rule", "climate", "--since", "2026-11-27T13:00"]) == 0
    assert "was edited" not in capsys.readouterr().err
    assert numbers(lake, "climate", "t") == [21.5, 21.5]
