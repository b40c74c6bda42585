"""A failure of the shared Spark session affects one test, not all that follow it."""

import subprocess
import sys

import pytest
from pyspark import SparkContext

from spark import session

TIMEOUTS = """
import signal
import pytest

attempts = []

def hang(session):
    signal.setitimer(signal.ITIMER_REAL, 0.5)  # brings the test's timeout forward
    try:
        session._jvm.Thread.sleep(3_600_000)
    finally:
        session.conf.get("spark.master")  # as the jobs do, to restore their settings

@pytest.fixture(scope="module")
def rows(shared_session):
    attempts.append(shared_session.get())
    if len(attempts) == 1:
        hang(shared_session.get())
    return shared_session.get().range(3)

def test_timeout_in_a_fixture(rows):
    pass

def test_timeout_in_a_test(rows, spark):
    hang(spark)

def test_afterwards(rows):
    assert rows.count() == 3
"""


@pytest.mark.full
def test_a_timeout_fails_only_its_own_test(tmp_path):
    (tmp_path / "test_timeouts.py").write_text(TIMEOUTS)
    options = ["-p", "tests.spark.conftest", "--timeout=300", f"--basetemp={tmp_path / 'temp'}"]
    command = [sys.executable, "-m", "pytest", *options, tmp_path / "test_timeouts.py"]
    output = subprocess.run(command, cwd=session.ROOT, capture_output=True, text=True).stdout
    assert "1 failed, 1 passed" in output and " 1 error in " in output, output
    assert "from pytest-timeout" in output


@pytest.mark.full
def test_session_recovers_from_a_dead_jvm_and_a_timeout_during_startup(shared_session, monkeypatch, tmp_path):
    def streamed_rows():
        counts = []
        rows = shared_session.get().readStream.schema("value string").text(str(tmp_path))
        writer = rows.writeStream.foreachBatch(lambda batch, _: counts.append(batch.count()))
        writer.trigger(availableNow=True).start().awaitTermination()
        return counts

    def time_out(*args, **kwargs):
        SparkContext._ensure_initialized()
        raise TimeoutError

    (tmp_path / "lines.txt").write_text("a\nb\n")
    assert streamed_rows() == [2]
    SparkContext._gateway.proc.kill()
    SparkContext._gateway.proc.wait()
    with monkeypatch.context() as patch:
        patch.setattr(session, "build", time_out)
        with pytest.raises(TimeoutError):
            shared_session.get()
    assert streamed_rows() == [2]
