"""The session: what it is made with, who wins, and what it says where there is no Java."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from pathlib import Path
from unittest import mock
from unittest.mock import DEFAULT

import pytest
from py4j.protocol import Py4JError
from pyspark.sql import SparkSession

from spark import JOBS, session
from spark.session import Ending, Refused, announce, carried_out

ROOT = Path(__file__).parent.parent.parent


def test_a_session_has_our_settings(spark: SparkSession) -> None:
    wanted = {**session.SETTINGS, **session.LOCAL}
    assert {key: spark.conf.get(key) for key in wanted} == wanted
    assert spark.sparkContext.master == "local[2]"


@pytest.mark.parametrize(
    ("variables", "conf", "options"),
    [
        ({}, {}, session.JAVA_OPTIONS),
        ({"JAVA_TOOL_OPTIONS": "-XX:+UseG1GC"}, {}, None),
        ({}, {"spark.driver.defaultJavaOptions": "-XX:+UseG1GC"}, None),
        ({}, {"spark.driver.extraJavaOptions": "-XX:+UseG1GC"}, "-XX:+UseG1GC"),
    ],
)
def test_our_java_options_yield_to_those_of_the_user(monkeypatch, variables, conf, options) -> None:
    monkeypatch.setattr(os, "environ", variables)
    with mock.patch.multiple(session, SparkSession=DEFAULT, SparkContext=DEFAULT, SparkConf=DEFAULT) as fakes:
        fakes["SparkSession"].getActiveSession.return_value = None
        session.submitted(None, conf)
    [launch] = fakes["SparkConf"]().setAll.call_args.args
    assert dict(launch).get("spark.driver.extraJavaOptions") == options


def test_settings_for_few_rows_are_temporary(spark: SparkSession) -> None:
    before = session.settings_of(spark)
    with session.tuned_for(spark, session.FEW_ROWS + 1):
        assert session.settings_of(spark) == before
    with session.tuned_for(spark, session.FEW_ROWS):
        assert session.settings_of(spark) == before | session.FEW_ROWS_SETTINGS
    assert session.settings_of(spark) == before


def test_no_java_is_said_with_the_way_out(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("JAVA_HOME", str(tmp_path))
    with pytest.raises(Refused, match=r"openjdk-17-jre-headless.*JAVA_HOME"):
        session.build("none")


def test_the_users_own_defaults_are_read(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    (tmp_path / "spark-defaults.conf").write_text("# a comment\nspark.driver.memory   3g\nspark.x=1 2\n\n")
    monkeypatch.setenv("SPARK_CONF_DIR", str(tmp_path))
    assert session.defaults() == {"spark.driver.memory": "3g", "spark.x": "1 2"}


def test_on_a_cluster_the_driver_has_a_name_that_others_find(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("SPARK_CONF_DIR", "SPARK_HOME"):
        monkeypatch.delenv(name, raising=False)
    here, there = session.settings(None, {}), session.settings("spark://host:7077", {})
    assert (here["spark.master"], here["spark.driver.host"]) == ("local[2]", "127.0.0.1")
    assert there["spark.master"] == "spark://host:7077" and "spark.driver.host" not in there
    yarn = session.settings(None, {"spark.master": "yarn", "spark.driver.memory": "4g"})
    assert yarn["spark.master"] == "yarn" and "spark.driver.bindAddress" not in yarn
    assert yarn["spark.driver.memory"] == "4g"


@pytest.mark.parametrize("key", ["spark.sql.extensions", "spark.sql.catalog.lake", "spark.jars.packages"])
def test_a_session_with_other_jars_keeps_sparks_serializer(key):
    assert "spark.serializer" not in session.settings(None, {key: "x"}, {})
    assert "spark.serializer" not in session.settings(None, {}, {key: "x"})


def test_the_defaults_below_spark_home_win_over_ours(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    (tmp_path / "conf").mkdir()
    (tmp_path / "conf" / "spark-defaults.conf").write_text("spark.driver.memory 3g\nspark.master yarn\n")
    monkeypatch.delenv("SPARK_CONF_DIR", raising=False)
    monkeypatch.setenv("SPARK_HOME", str(tmp_path))
    assert "spark.driver.memory" not in session.settings(None, {})
    assert "spark.driver.host" not in session.settings(None, {})


def test_workers_find_this_python_and_our_modules(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("PYSPARK_PYTHON", raising=False)
    monkeypatch.setenv("PYTHONPATH", "/other")
    session.prepare_workers()
    session.prepare_workers()
    assert os.environ["PYSPARK_PYTHON"] == sys.executable
    assert os.environ["PYTHONPATH"].split(os.pathsep) == [str(session.ROOT), "/other"]


def test_a_conf_without_a_value_is_refused() -> None:
    assert session.pairs(["a=b=c"]) == {"a": "b=c"}
    with pytest.raises(Refused, match="KEY=VALUE"):
        session.pairs(["a"])


def test_sigterm_asks_for_the_end() -> None:
    code = (
        "import os, signal; from spark.session import Ending; ending = Ending().listen(); "
        "print(bool(ending)); os.kill(os.getpid(), signal.SIGTERM); print(bool(ending))"
    )
    run = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60)
    assert run.stdout.split() == ["False", "True"], run.stderr
    assert not Ending()
    assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL


class Query:
    """A streaming query whose JVM says *what*."""

    def __init__(self, what: Exception | str) -> None:
        self.what = what

    @property
    def isActive(self) -> bool:
        if isinstance(self.what, Exception):
            raise self.what
        return False

    def exception(self) -> str:
        return str(self.what)


@pytest.mark.parametrize(
    ("what", "said"),
    [
        (ConnectionRefusedError("refused"), "the JVM ran out of memory"),
        (Py4JError("the JVM is gone"), "the JVM ran out of memory"),
        ("Caused by: java.lang.OutOfMemoryError: Java heap space", "the JVM ran out of memory"),
        ("data loss: node n", "data loss: node n"),
        ("java.io.FileNotFoundException: /lake/Asked/x", "java.io.FileNotFoundException"),
    ],
)
def test_what_a_query_failed_with(what: Exception | str, said: str) -> None:
    (failed,) = session.watch([Query(what)], Ending())
    assert failed.startswith(said)
    assert session.watch([Query("... spark.session.Asked ...")], Ending()) == []


@pytest.mark.parametrize("job", JOBS)
def test_a_job_without_pyspark_says_what_to_install(job: str) -> None:
    command = [sys.executable, "-S", "-m", f"spark.{job}", "--out", "somewhere"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=60)
    assert done.returncode == 2
    advice = "run pip install '.[spark]' in the pybroker source folder"
    needed = "pyspark, pyarrow" + ", pandas" * (job != "explain")
    assert done.stderr == f"spark.{job} needs {needed}: {advice}\n"


def test_installed_script_names_the_missing_extra(tmp_path):
    script = tmp_path / "pybroker-spark.py"
    script.write_text("from spark.__main__ import main\n")
    done = subprocess.run([sys.executable, "-S", script], env={"PYTHONPATH": ROOT}, capture_output=True)
    assert done.returncode == 2 and b"pip install '.[spark]'" in done.stderr


def test_a_batch_is_told_to_machines_and_to_people(capsys: pytest.CaptureFixture[str]) -> None:
    said = {"kind": "messages", "batch": 7, "rows": 3_000, "bad": 2, "seconds": 1.5, "age": 4.25}
    announce(said, "1 gap in the log")
    announce({"batch": 0, "rows": 0, "seconds": 0.0, "age": None})
    announce({"batch": 1, "rows": 1, "unmatched": 0, "seconds": 21.8})
    announce({"batch": 2, "rows": 36, "bad": 1, "unmatched": 2, "redo": "2026-11-27T12", "seconds": 2})
    out, errors = capsys.readouterr()
    assert json.loads(out.splitlines()[0]) == said and len(out.splitlines()) == 4
    assert errors.splitlines() == [
        "read 3,000 messages from the log in 1.5 s (2,000 a second); the newest arrived 4.2 s ago; "
        "2 damaged lines (see the table quarantine/lines); 1 gap in the log",
        "decoded 1 message in 21.8 s",
        "decoded 33 of 36 earlier messages again in 2.0 s; "
        "1 could not be read (see the table quarantine/payloads)",
    ]


@pytest.mark.parametrize(
    ("error", "code", "told"),
    [
        (Refused("no such folder"), 2, "job: no such folder\n"),
        (Py4JError("broke\n\tat here\nCaused by: full\n\tat there"), 3, "job: broke Caused by: full\n"),
        (Py4JError("java.lang.OutOfMemoryError: heap\n\tat here"), 3, "job: the JVM ran out of memory: "),
        (ConnectionRefusedError("gone"), 3, "job: the JVM ran out of memory: "),
    ],
)
def test_what_ends_a_job_is_one_line(
    capsys: pytest.CaptureFixture[str], error: Exception, code: int, told: str
) -> None:
    def job() -> int:
        raise error

    assert carried_out("job", job) == code
    errors = capsys.readouterr().err
    assert errors.startswith(told) and errors.count("\n") == 1


def test_a_signal_that_ended_the_jvm_too_is_no_lack_of_memory() -> None:
    ending = Ending()
    ending.hear()
    (failed,) = session.watch([Query(ConnectionRefusedError("refused"))], ending)
    assert failed == session.ENDED_TOO and ending


@pytest.mark.parametrize(
    ("master", "variable", "conf", "python"),
    [
        ("local[*]", None, {}, sys.executable),
        ("local", None, {}, sys.executable),
        ("local[*]", "python3", {}, "python3"),
        ("local[*]", None, {"spark.pyspark.python": "/opt/python"}, "/opt/python"),
        ("spark://master:7077", None, {}, "python3"),
    ],
)
def test_local_workers_run_this_python_unless_one_is_chosen(monkeypatch, master, variable, conf, python):
    monkeypatch.setattr(os, "environ", {"PYSPARK_PYTHON": variable} if variable else {})
    context = mock.Mock(master=master, pythonExec="python3", getConf=lambda: conf)
    session.choose_worker_python(mock.Mock(sparkContext=context))
    assert context.pythonExec == python


@pytest.mark.parametrize(
    ("text", "is_explained"),
    [
        ("ModuleNotFoundError: No module named 'spark'", True),
        ("[PYTHON_VERSION_MISMATCH] Python in worker has different version", True),
        ("ModuleNotFoundError: No module named 'my_decoder'", False),
    ],
)
def test_an_unsuitable_worker_python_names_the_variable(text, is_explained):
    assert ("PYSPARK_PYTHON" in (session.worker_advice(Py4JError(text)) or "")) == is_explained
