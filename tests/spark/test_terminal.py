"""On a terminal, `python -m spark` speaks to a person."""

import io
import os
import subprocess
import sys
import threading
import time
import warnings
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from unittest import mock

import pytest
from pyspark.sql.pandas.utils import require_minimum_pandas_version

from spark import __main__ as command
from spark.errors import Refused
from spark.local_jvm import describe_resources
from spark.page.text import balance, outcomes
from spark.session import carried_out
from spark.status_line import StatusLine, show_table
from spark.terminal import conclusion, latest_values, without_startup_messages
from tests.spark.lake import Lake
from tests.support.waiting import wait_until


@pytest.mark.full
def test_a_run_ends_with_values_doubts_and_the_path(spark, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    Lake(spark, tmp_path).publish(("oven", "121.5"), ("door", "\x1b[Jopen"), ("hall", "21,5"))
    assert command.main(["--log", "log", "--out", "out"]) == 0
    out, err = capsys.readouterr()
    assert [line.partition("] ")[2].split()[0] for line in err.splitlines()] == [
        "starting",
        "1/3",
        "2/3",
        "3/3",
    ]
    assert out.index("121.5") < out.index("# hall") and not {"{", "\x1b"} & set(out)
    assert out.endswith(f"Report: {tmp_path / 'report.html'}\n")


@pytest.fixture
def screen(monkeypatch):
    """Return a function that makes the named streams a terminal, and returns that terminal."""

    def attach(*streams):
        terminal = io.StringIO()
        terminal.isatty = lambda: True
        for name in streams:
            monkeypatch.setattr(sys, name, terminal)
        return terminal

    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setenv("COLUMNS", "80")
    return attach


def test_a_long_step_shows_its_time_table_and_tasks(spark, tmp_path, screen):
    def hold_second_task(number):
        while number and not (tmp_path / "seen").exists():
            time.sleep(0.05)

    terminal = screen("stdout", "stderr")
    with StatusLine(print).showing("ingesting [red]"), ThreadPoolExecutor() as pool:
        show_table("bronze/messages")
        print("topic [/a] " + "x" * 100, file=sys.stderr, flush=True)
        job = pool.submit(spark.sparkContext.parallelize([0, 1], 2).foreach, hold_second_task)
        line = " s | bronze/messages | 1/2 tasks | ingesting [red]"
        try:
            wait_until(lambda: line in terminal.getvalue(), timeout=300)
        finally:
            (tmp_path / "seen").touch()
        job.result()
    assert "topic [/a] " + "x" * 100 + "\n" in terminal.getvalue()


@pytest.mark.parametrize("stream", ["stdout", "stderr"])
def test_redirected_output_has_no_status_line(capfd, screen, stream):
    terminal = screen(stream)
    with StatusLine(print).showing("decoding"):
        show_table("silver/points")
    assert (terminal.getvalue(), *capfd.readouterr()) == ("", "", "")


def test_without_rich_the_run_goes_on_and_names_the_extra(screen, monkeypatch):
    monkeypatch.setitem(sys.modules, "rich", None)
    terminal = screen("stdout", "stderr")
    with StatusLine(print).showing("decoding"):
        assert "pip install '.[spark]'" in terminal.getvalue()


@pytest.mark.parametrize("cause", ["no heap\n", "no heap", ""])
def test_a_failed_start_shows_its_messages(capfd, cause):
    with pytest.raises(subprocess.CalledProcessError), without_startup_messages():
        subprocess.run(["sh", "-c", 'printf %s "$0" >&2; false', cause], check=True)
    wait_until(has_relayed_all)
    assert capfd.readouterr().err == cause


@pytest.mark.parametrize(
    ("during", "after", "shown"),
    [
        pytest.param(b"", b"Warning: old\nlater\n", "later\n", id="later lines"),
        pytest.param(b"notice\n", b"later\n", "later\n", id="a notice"),
        pytest.param(b"notice\n" * 50_000, b"later\n", "later\n", id="more than the pipe holds"),
        pytest.param(b"notice\nWARNING: ", b"old\n", "", id="a warning across the end"),
        pytest.param(b"notice\nno ", b"heap\n", "no heap\n", id="an error across the end"),
    ],
)
def test_a_start_hides_its_messages_and_later_warnings(capfd, monkeypatch, during, after, shown):
    def run_late(thread, run=threading.Thread.run):
        time.sleep(0.2)  # as on a busy machine
        run(thread)

    monkeypatch.setattr(threading.Thread, "run", run_late)
    with without_startup_messages():
        java = os.dup(2)
        os.write(java, during)
    os.write(java, after)
    os.close(java)
    wait_until(has_relayed_all)
    assert capfd.readouterr().err == shown


def has_relayed_all():
    return all(each.name != "java-stderr" for each in threading.enumerate())


def test_a_command_hides_only_the_warning_about_pandas_3(monkeypatch, recwarn):
    def job():
        require_minimum_pandas_version()
        warnings.warn("another", FutureWarning, stacklevel=1)

    monkeypatch.setattr("pandas.__version__", "3.0.0")
    carried_out("job", job)
    assert [str(each.message) for each in recwarn if each.category is FutureWarning] == ["another"]


BACKGROUND_JOB = """
import fcntl, os, sys, termios, time
from spark.status_line import StatusLine
fcntl.ioctl(1, termios.TIOCSCTTY, 0)
for name in ("in front", "behind", "moved"):
    if os.fork() == 0:
        if name == "behind":
            os.setpgid(0, 0)
        with StatusLine(print).showing(name):
            if name == "moved":
                os.setpgid(0, 0)
                time.sleep(0.5)
                os.write(1, b"<typed>")
            time.sleep(1.5)
        os._exit(0)
    os.wait()
"""


def test_a_job_in_the_background_leaves_the_prompt_alone():
    reader, writer = os.openpty()
    command = [sys.executable, "-c", BACKGROUND_JOB]
    environment = os.environ | {"TERM": "xterm", "COLUMNS": "80"}
    subprocess.run(command, stdout=writer, stderr=writer, env=environment, start_new_session=True, check=True)
    os.close(writer)
    shown = b""
    with open(reader, "rb", buffering=0) as screen, suppress(OSError):  # as Linux reports the end
        while data := screen.read(4096):
            shown += data
    assert b"in front" in shown and b"behind" not in shown
    assert b"moved" not in shown.split(b"<typed>")[1]


def test_a_piped_run_hides_the_notices_of_java(tmp_path, monkeypatch, capfd):
    def start(*_, **__):
        subprocess.run("echo 'Using incubator modules' >&2", shell=True, check=True)
        return mock.MagicMock(**{"__exit__.return_value": False})

    monkeypatch.setattr(command, "running_session", lambda: None)
    monkeypatch.setattr(command.command, "opened", start)
    monkeypatch.setattr(command, "describe_resources", mock.Mock(side_effect=Refused("enough")))
    command.main(["--log", str(tmp_path), "--out", str(tmp_path), "--sensors-only"])
    wait_until(has_relayed_all)
    errors = capfd.readouterr().err
    assert "enough" in errors and "incubator" not in errors


def test_a_piped_run_keeps_the_warnings_of_a_function(tmp_path, monkeypatch, capfd):
    java = []

    def start(*_, **__):
        java.append(os.dup(2))
        return mock.MagicMock(**{"__exit__.return_value": False})

    monkeypatch.setattr(command, "running_session", lambda: None)
    monkeypatch.setattr(command.command, "opened", start)
    monkeypatch.setattr(command, "describe_resources", mock.Mock(side_effect=Refused("enough")))
    command.main(["--log", str(tmp_path), "--out", str(tmp_path), "--sensors-only"])
    with open(java[0], "w") as stream:
        stream.write("Warning: Java versions\nWARNING: bad checksum\nplain line\n")
    wait_until(has_relayed_all)
    assert capfd.readouterr().err.endswith("enough\nWARNING: bad checksum\nplain line\n")


def test_the_cores_are_stated_apart_from_the_advice(spark):
    assert describe_resources(spark).startswith("Spark uses 2 cores and a Java heap of 1 GB (to change that")


def test_latest_values_leave_out_clocks_and_keep_the_end_of_a_name(spark):
    name = "application/aa11/device/0011223344556677/event/up/of/the/building/cellar"
    rows = f"""SELECT '{name}' series, timestamp_seconds(1798879159) time, 1 readings, * FROM VALUES
        ('ts', 1798879159730D, NULL), ('taken', 1798879159D, NULL), ('time', NULL, '2027-01-02T08:39:19Z'),
        ('wh', 1234567890123D, NULL), ('uptime', 7D, NULL), ('watts', 12.5D, '12,5 W')
        AS rows(field, number, text)"""
    _, head, *lines = latest_values(spark.sql(rows)).splitlines()
    assert head.split()[:2] == ["series", "field"]
    assert [line.split()[1:3] for line in lines] == [
        ["uptime", "7"],
        ["watts", "12.5"],
        ["wh", "1234567890123"],
    ]
    assert all(line.split()[0].endswith("/cellar") for line in lines)


@pytest.mark.parametrize(
    ("describe", "counts", "line"),
    [
        (balance, {"bronze": 1, "decoded": 1}, "1 message decoded"),
        (
            balance,
            {"bronze": 1001, "decoded": 998, "quarantined": 1, "unmatched": 2},
            "1,001 messages: 998 decoded; 1 not readable; "
            "2 skipped, because no decoding rule matches the topic",
        ),
        (outcomes, {"points": 1}, "1 value"),
        (
            outcomes,
            {"points": 4115, "by_arrival": 1226},
            "4,115 values; 1,226 came without a timestamp, and got the time of arrival",
        ),
        (
            outcomes,
            {"points": 9, "repeated": 2, "bad": 1, "topics": [{"topic": "a", "repeated": 2, "bad": 1}]},
            "9 values. Left out of sums and plots: 2 repeated values, 1 bad reading; all are from a (3)",
        ),
    ],
)
def test_counts_are_plain_words(describe, counts, line):
    assert describe(defaultdict(int, {"topics": [], **counts})) == line


@pytest.mark.parametrize(("has_report", "place"), [(True, "The report"), (False, "The next report")])
def test_a_run_points_only_to_a_report_that_exists(spark, has_report, place):
    latest = spark.sql("SELECT 'a' series, 't' field, 1D number, '' text, now() time, 1 readings")
    result = {"readings": {"points": 0}, "doubts": [{"warning": False, "topic_count": 1}]}
    decoding = defaultdict(int, bronze=2, decoded=1, quarantined=1)
    shown = conclusion(latest, result | ({"ok": True, "decoding": decoding} if has_report else {}))
    assert f"# {place} " in shown
    assert ("The report says why" in shown) == has_report
