"""`python -m spark --follow`, and the demo."""

import json
import subprocess
import sys
from unittest import mock

import pytest

from spark import __main__ as command
from spark import demo as spark_demo
from spark.bronze import Ingest
from spark.errors import Refused
from spark.session import ROOT, Ending
from tests.spark import jvm
from tests.spark.decoding import NOON
from tests.spark.jobs import Program
from tests.spark.lake import Lake
from tests.support.ports import free_port
from tests.support.waiting import wait_until

LONG_AGO = NOON - 400 * 86_400 * 1_000_000
RULES = '[[rule]]\nname = "{0}"\nfilter = "{0}"\nformat = "{1}"\n'


class Script(Ending):
    """Runs the next step of a test in each pause of the pipeline, and ends it after the last."""

    def __init__(self, steps):
        super().__init__()
        self.steps = steps

    def wait(self, seconds):
        self.asked = next(self.steps, True)
        return self.asked


@pytest.mark.full
@pytest.mark.parametrize("layout", ["parquet", "delta"])
def test_follow_ingests_reloads_rules_retries_compacts_and_reports(
    spark, tmp_path, monkeypatch, capsys, layout
):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(command, "REPORT_PAUSE_FACTOR", 0)
    monkeypatch.setattr(command, "REPORT_TRIGGERS", 0)
    lake = Lake(spark, tmp_path, layout)
    rules = tmp_path / "rules.toml"

    def publish(*topics):
        lake.publish(*((topic, "1") for topic in topics), at=LONG_AGO)

    def follow(steps):
        monkeypatch.setattr("spark.pipeline.Ending", lambda: Script(steps))
        return command.main(flags.split())

    def counts():
        decoding = json.loads((tmp_path / "report.json").read_text())["decoding"]
        assert not decoding["failed_hours"]
        return decoding["decoded"], decoding["unmatched"]

    def steps():
        assert counts() == (1, 1)
        publish("a")
        rules.write_text("[[rule")
        yield False
        assert counts() == (2, 1) and "keeping the previous rules" in capsys.readouterr().err
        publish("a")
        with monkeypatch.context() as patch:
            patch.setattr(Ingest, "advance", lambda *_: open(tmp_path / "missing"))  # noqa: SIM115
            yield False
        assert "will try again" in capsys.readouterr().err
        rules.write_text(RULES.format("a", "text") + RULES.format("b", "number"))
        yield False
        assert counts() == (4, 0) and "earlier messages are decoded again" in capsys.readouterr().err
        assert len(list(lake.out.glob("bronze/messages/**/part-*"))) == 3

    publish("a", "b")
    rules.write_text(RULES.format("a", "number"))
    flags = f"--log log --out out --schemas rules.toml --format json --table {layout} --last 99999d --follow"
    assert follow(steps()) == 0
    capsys.readouterr()
    assert follow(iter(())) == 0
    assert '"files_after": 1' in capsys.readouterr().out
    assert counts() == (4, 0)


@pytest.mark.full
@pytest.mark.parametrize("more", [[], ["--sensors-only"]])
def test_follow_updates_the_sensor_tables_at_once_and_the_rest_when_it_stops(
    spark, tmp_path, monkeypatch, capsys, more
):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(command, "REPORT_PAUSE_FACTOR", 10_000)
    lake = Lake(spark, tmp_path)

    def steps():
        for topic, payload, at in (("b", "1,5", NOON), ("c", "1", NOON + 7_200_000_000)):
            lake.publish((topic, payload), at=at)
            yield False
            assert len(lake.rows("gold/latest")) == 2
            assert (len(lake.rows("gold/facts")), len(lake.rows("gold/topics"))) == (1, 0 if more else 1)

    lake.publish(("a", "1"))
    monkeypatch.setattr("spark.pipeline.Ending", lambda: Script(steps()))
    assert command.main(["--log=log", "--out=out", "--format=json", "--last=99999d", "--follow", *more]) == 0
    assert len(lake.rows("gold/latest")) == len(lake.rows("gold/facts")) == 3
    assert "# b: " in capsys.readouterr().err
    assert (tmp_path / "report.json").exists() == (not more)


@pytest.mark.full
def test_thirty_cycles_gain_no_cached_blocks(spark, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(command, "REPORT_PAUSE_FACTOR", 0)
    lake = Lake(spark, tmp_path)

    def stored():
        return {each.id() for each in spark.sparkContext._jsc.sc().getRDDStorageInfo()}

    def steps():
        for number in range(30):
            lake.publish(("a", number))
            yield False
            wait_until(lambda: stored() <= before)

    before = stored()
    lake.publish(("a", 0))
    monkeypatch.setattr("spark.pipeline.Ending", lambda: Script(steps()))
    assert command.main(["--log=log", "--out=out", "--last=99999d", "--follow"]) == 0
    wait_until(lambda: stored() <= before)
    assert [(row["count"], row["sum"]) for row in lake.rows("gold/intervals")] == [(31, 435)]


@pytest.mark.full
def test_sigterm_ends_follow(tmp_path):
    jvm.require_java()
    samples = [sys.executable, "-m", "spark.tools.samples", "--log", tmp_path / "log", "--messages", "10"]
    subprocess.run(samples, check=True, cwd=ROOT)
    flags = ["--log", str(tmp_path / "log"), "--out", "out", "--follow"]
    with Program(tmp_path / "job", "-m", "spark", *flags, **jvm.environment(tmp_path)) as job:
        job.wait_for(3)
        assert job.terminate() == 0
    assert (tmp_path / "job" / "report.html").exists()


@pytest.mark.full
def test_the_demo_prints_the_path_of_a_report(tmp_path):
    jvm.require_java()
    flags = ["--port", str(free_port()), "--http", str(free_port()), "--messages", "50", "--once"]
    with Program(tmp_path, "-m", "spark.demo", *flags, **jvm.environment(tmp_path)) as demo:
        assert demo.end() == 0, demo.errors.read_text()
    report = tmp_path / "build" / "demo" / "report.html"
    assert demo.out.read_text().endswith(f"Report: {report}\n")
    assert "rtl_433/events model=Freezer id=77" in report.read_text()


@pytest.mark.parametrize("variables", [{}, {"SPARK_LOCAL_IP": "0.0.0.0"}])
def test_the_demo_keeps_spark_on_loopback(monkeypatch, tmp_path, variables):
    monkeypatch.setattr("os.environ", dict(variables))
    for name in ("needs_java", "available_port", "running_broker", "samples", "publish_backlog"):
        monkeypatch.setattr(spark_demo, name, mock.MagicMock())
    monkeypatch.setattr(spark_demo, "run_pipeline", run := mock.Mock(return_value=0))
    assert spark_demo.main(["--folder", str(tmp_path), "--once"]) == 0
    assert spark_demo.os.environ["SPARK_LOCAL_IP"] == "127.0.0.1"
    assert "--master=local[2]" in run.call_args.args[0]


def test_the_demo_uses_only_a_folder_that_is_new_or_has_its_mark(tmp_path):
    spark_demo.claim_folder(tmp_path)
    segment = tmp_path / "log/v1/closed/kind=messages/date=2026-11-27/hour=12/n1.jsonl"
    segment.parent.mkdir(parents=True)
    segment.write_text(json.dumps({"c": spark_demo.GATEWAY}))
    spark_demo.claim_folder(tmp_path)
    (tmp_path / spark_demo.MARK_FILE).unlink()
    with pytest.raises(Refused, match="log does not belong to the demo: move it away"):
        spark_demo.claim_folder(tmp_path)
