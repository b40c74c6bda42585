"""Programs that were written for an earlier release keep working.

The files in releases/ have the public names with their parameters, and the flags of each command.
0.3.0.jsonl also covers 0.1.0 and 0.2.0.
"""

import json
import pkgutil

import pytest

from broker.config import VERSION
from spark.decode import Decoder, check, interval, load_rules
from spark.errors import Refused
from spark.report import hour_key, report, written
from spark.silver.rules import rules_of
from tests.project import interface
from tests.project.compatibility import breaking_changes
from tests.spark.decoding import NOON, RULE, SECOND
from tests.spark.interface import RELEASES, flags, released
from tests.spark.lake import Lake

HOUR = 3600 * SECOND


def test_the_present_version_has_a_record():
    assert (RELEASES / f"{VERSION}.jsonl").exists()


def test_names_and_signatures():
    problems = []
    for name, old in released("name"):
        value = pkgutil.resolve_name(name)
        new = interface.describe(value) | (interface.parameters(value) if "positional" in old else {})
        problems += [f"{name}: {change}" for change in breaking_changes(old, new)]
    assert not problems


def test_commands_and_flags():
    for module, old in released("command"):
        assert set(old) <= set(flags(module)), module


def test_helpers_need_no_session(tmp_path):
    (tmp_path / "rules.toml").write_text('[[rule]]\nname="r"\nfilter="#"\nformat="json"\nschema="a INT"')
    assert check(None, load_rules(tmp_path / "rules.toml")) == {"r": {"a": "INT"}}
    assert interval("2 seconds") == 2
    assert hour_key("--until", "2026-11-27T21:30", True) == "2026-11-27T22"


def rules(*tables):
    return rules_of({"rule": list(tables)})


def test_a_decoder_without_a_session_redoes_only_what_was_unmatched(spark, tmp_path):
    lake = Lake(spark, tmp_path)
    lake.publish(("old", "1"), ("new", "2"))
    lake.publish(("new", "3"), at=NOON + HOUR)
    lake.pipeline().ingest(lake.log, kinds=["messages"])
    decoder = Decoder(None, lake.out, rules(RULE | {"filter": "old", "format": "number"}), None, 10)
    assert decoder.session is spark and [decoder.step(), decoder.step()] == [True, False]
    decoder = Decoder(None, lake.out, rules(RULE | {"name": "all", "format": "number"}), None, 10)
    decoder.redo(until=("2026-11-27", 13), only_unmatched=True)
    assert [lake.offsets(name) for name in ("r", "all", "quarantine/unmatched")] == [[0], [1], [2]]


@pytest.mark.full
def test_a_program_decodes_in_steps_changes_its_rules_and_reports(spark, tmp_path):
    lake = Lake(spark, tmp_path)
    for hour in range(2):
        lake.publish(("old", "on"), ("new", "2"), at=NOON + hour * HOUR)
    lake.pipeline().ingest(lake.log)
    old = {"name": "old", "filter": "old", "format": "text"}
    decoder = Decoder(spark, lake.out, rules(old), None, 3)
    assert decoder.adopt_rules() == []
    assert decoder.step() and lake.offsets("old") == [0, 2] and lake.offsets("quarantine/unmatched") == [1]
    assert [decoder.step(), decoder.step()] == [True, False]

    changed = rules(old | {"format": "boolean"}, RULE)
    assert check(spark, changed) == check(None, changed) == {"old": "BOOLEAN"}
    decoder = Decoder(spark, lake.out, changed, None, 3)
    assert decoder.adopt_rules() == ["old"]
    assert [each["value"] for _, each in sorted(lake.results().items())] == ["on", 2, "on", 2]
    decoder.redo(["old"], ("2026-11-27", 13), ("2026-11-27", 14))
    assert [each["value"] for _, each in sorted(lake.results().items())] == ["on", 2, 1, 2]
    with pytest.raises(Refused, match="no rule named other"):
        decoder.redo(["other"])

    output = tmp_path / "report.json"
    assert report(lambda: spark, lake.out, None, None, "json", output) == 0
    made = json.loads(output.read_text())
    assert made["decoding"]["decoded"] == 4 and written(made, "json") == output.read_text()
