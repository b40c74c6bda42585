"""On a terminal, `python -m spark` speaks to a person."""

import subprocess
import sys
import threading
import warnings
from collections import defaultdict

import pytest
from pyspark.sql.pandas.utils import require_minimum_pandas_version

from spark import __main__ as command
from spark.page.text import balance, outcomes
from spark.session import carried_out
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
