"""The names that `spark.decode` and `spark.report` export in 0.2.0 and 0.3.0."""

import json
import shutil

import pytest

from spark.decode import Decoder, check, interval, load_rules
from spark.pipeline import Pipeline
from spark.report import hour_key, report, written
from spark.silver.rules import DEFAULT
from spark.storage import locate
from tests.message_log.golden import GOLDEN


@pytest.mark.full
def test_a_program_decodes_in_steps_and_reports(spark, tmp_path):
    shutil.copytree(GOLDEN, tmp_path / "log")
    out = locate(str(tmp_path / "out"))
    Pipeline(spark, out).ingest(str(tmp_path / "log"), kinds=["messages"])
    rules = load_rules(DEFAULT)
    assert check(spark, rules) == check(None, rules)
    assert interval("2 seconds") == 2
    assert hour_key("--until", "2026-11-27T21:30", True) == "2026-11-27T22"

    decoder = Decoder(spark, out, rules, None, 6)  # the log has 11 messages
    assert [decoder.step() for _ in range(3)] == [True, True, False]
    decoder.redo((), ("2020-01-01", 0), ("2020-01-01", 1))

    output = tmp_path / "report.json"
    assert report(lambda: spark, out, None, None, "json", output) == 0
    assert written(json.loads(output.read_text()), "json") == output.read_text()
