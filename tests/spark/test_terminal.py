"""On a terminal, `python -m spark` speaks to a person."""

import io
import subprocess
import sys
import threading
import time
import warnings
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor

import pytest
from pyspark.sql.pandas.utils import require_minimum_pandas_version

from spark import __main__ as command
from spark.page.text import balance, outcomes
from spark.session import carried_out
from spark.status_line import StatusLine, show_table
from spark.terminal import without_startup_messages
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


def test_a_failed_start_and_later_errors_are_not_hidden(capfd):
    with pytest.raises(subprocess.CalledProcessError), without_startup_messages():
        subprocess.run("echo no heap >&2; false", shell=True, check=True)
    assert capfd.readouterr().err == "no heap\n"
    with without_startup_messages():
        child = subprocess.Popen(
            "read line; echo Warning: old >&2; echo later >&2", shell=True, stdin=subprocess.PIPE
        )
    child.communicate(b"\n")
    wait_until(lambda: all(each.name != "java-stderr" for each in threading.enumerate()))
    assert capfd.readouterr().err == "later\n"


def test_a_command_hides_only_the_warning_about_pandas_3(monkeypatch, recwarn):
    def job():
        require_minimum_pandas_version()
        warnings.warn("another", FutureWarning, stacklevel=1)

    monkeypatch.setattr("pandas.__version__", "3.0.0")
    carried_out("job", job)
    assert [str(each.message) for each in recwarn if each.category is FutureWarning] == ["another"]


@pytest.mark.parametrize(("count", "text"), [(0, "0 {}s ="), (1, "1 {} ="), (1001, "1,001 {}s =")])
def test_one_message_is_singular(count, text):
    counts = defaultdict(int, bronze=count, decoded=count, points=count, topics=[])
    assert balance(counts).startswith(text.format("message"))
    assert outcomes(counts).startswith(text.format("point"))
