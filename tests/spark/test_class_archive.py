"""The archive of classes is written once, never in a first run, and never fails a run."""

import os
import subprocess
import sys

import pytest

from spark.class_archive import ClassArchive
from spark.session import ROOT
from spark.tools.logfiles import write_log
from spark.tools.samples import Options, messages
from tests.spark.jvm import require_java


@pytest.fixture(autouse=True)
def cache(monkeypatch, tmp_path):
    require_java()
    monkeypatch.setattr("spark.class_archive.measure_free_memory", lambda: 8 << 30, raising=False)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "my cache"))
    return tmp_path / "my cache" / "pybroker"


def run(meanwhile=lambda: None):
    """Start Java as a run does. Return whether it was given an archive, and what the run printed."""
    said = []
    with ClassArchive() as archive:
        options = archive.java_options()
        java = subprocess.run(["java", *options, "-version"], check=True, capture_output=True, text=True)
        assert not java.stdout
        meanwhile()
        archive.save({"java.vm.info": java.stderr, "java.class.path": ""}.get, said.append)
    return "SharedArchiveFile" in str(options), said


def test_the_second_run_writes_the_archive_and_removes_unused_ones(cache):
    assert run() == (False, [])
    for name in ("spark-old.jsa", "spark-recent.jsa", "notes"):
        (cache / name).touch()
    os.utime(cache / "spark-old.jsa", (0, 0))
    os.utime(cache / "notes", (0, 0))
    is_used, [message] = run()
    assert not is_used and str(cache) in message and "--no-class-archive" in message
    assert run() == (True, [])
    names = {file.name for file in cache.iterdir()}
    assert "spark-old.jsa" not in names and {"spark-recent.jsa", "notes"} < names


def test_only_one_of_two_runs_writes_and_damage_fails_no_run(cache):
    run()
    assert run(meanwhile=run) == (False, [])
    [file] = cache.glob("*.jsa")
    data = file.read_bytes()
    file.unlink()
    for damaged in (data[:100_000] + bytes(len(data) - 100_000), data[: len(data) // 2], b""):
        file.write_bytes(damaged)
        assert run()[1] == [] and not file.exists()


def test_a_failed_attempt_is_not_repeated_at_each_run(monkeypatch, cache):
    monkeypatch.setattr("spark.class_archive.WRITE_TIMEOUT_SECONDS", 0)
    run()
    assert "could not" in run()[1][-1]
    assert run() == (False, [])
    assert sum(file.stat().st_size for file in cache.iterdir()) == 0


def test_the_archive_waits_until_memory_is_free(monkeypatch):
    run()
    with monkeypatch.context() as patch:
        patch.setattr("spark.class_archive.measure_free_memory", lambda: 1 << 30, raising=False)
        assert run() == (False, [])
    assert "saving" in run()[1][0]


def test_an_unwritable_cache_is_left_out(cache):
    cache.parent.touch()
    assert [run(), run()] == [(False, [])] * 2


@pytest.mark.full
def test_the_third_command_maps_sparks_classes(tmp_path):
    """These commands start the JVM and the workers as a user's command does."""
    (tmp_path / "probe.py").write_text(
        "import sys, pyspark, spark.__main__\n"
        "assert spark.__main__.main() == 0\n"
        "print(open(f'/proc/{pyspark.SparkContext._gateway.proc.pid}/maps').read(), file=sys.stderr)\n"
    )
    environment = os.environ | {"PYTHONPATH": str(ROOT), "SPARK_LOCAL_IP": "127.0.0.1"}
    command = [sys.executable, "probe.py", "--log=log", "--out=out", "--sensors-only"]
    seen = []
    for number in range(3):
        if number < 2:
            write_log(messages(Options(messages=10)), tmp_path / "log", node=f"n{number}")
        done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr
        assert all(line.startswith("{") for line in done.stdout.splitlines())
        seen.append(("--no-class-archive" in done.stderr, "/pybroker/spark-" in done.stderr))
    assert seen == [(False, False), (True, False), (False, True)]
