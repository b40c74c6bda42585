"""A run that starts its own JVM sizes it by the work ahead and by the machine."""

import os
import shutil
import subprocess
import sys
from unittest import mock

import pytest

from broker.message_log.line import MessageRecord, Publisher
from spark import __main__ as command
from spark import local_jvm, session
from spark import machine as machines
from spark.errors import Refused
from spark.machine import Machine, inspect_machine
from spark.progress import Progress
from spark.tools.logfiles import write_log
from spark.workload import estimate_work
from tests.spark.decoding import NOON, SECOND
from tests.spark.jvm import require_java
from tests.spark.logs import closed

MB = 1 << 20
GB = 1 << 30
LARGE = Machine(32, 64 * GB)
SHORT = " ".join(local_jvm.SHORT_RUN_FLAGS)


@pytest.fixture
def launch(monkeypatch, tmp_path):
    """Return a function that gives the settings with which the command would start its JVM."""

    def start(*flags, work=GB, machine=LARGE, **variables):
        monkeypatch.setattr(os, "environ", {"XDG_CACHE_HOME": str(tmp_path), **variables})
        monkeypatch.setattr(local_jvm, "inspect_machine", lambda: machine)
        monkeypatch.setattr(command, "estimate_work", lambda *_, **__: work)
        names = ("SparkSession", "SparkContext", "SparkConf", "needs_java")
        with mock.patch.multiple(session, **dict.fromkeys(names, mock.DEFAULT)) as fakes:
            fakes["SparkSession"].getActiveSession.return_value = None
            fakes["SparkSession"].active.return_value = None
            fakes["SparkContext"]._ensure_initialized.side_effect = Refused("the JVM would start here")
            command.main(["--log=.", "--out=out", *flags])
        return dict(*fakes["SparkConf"]().setAll.call_args.args)

    closed(tmp_path, 0, 3)
    monkeypatch.chdir(tmp_path)
    return start


@pytest.mark.parametrize(
    ("flags", "work", "machine", "master", "heap"),
    [
        ([], 0, LARGE, "local[2]", "1g"),
        ([], 32 * MB, LARGE, "local[4]", "2g"),
        ([], GB, LARGE, "local[8]", "4g"),
        ([], GB, Machine(3, 64 * GB), "local[3]", "2g"),
        ([], GB, Machine(1, 64 * GB), "local[1]", "1g"),
        ([], GB, Machine(32, 8 * GB), "local[4]", "2g"),
        ([], GB, Machine(4, int(7.7 * GB)), "local[4]", "2g"),
        ([], GB, Machine(8, int(15.5 * GB)), "local[8]", "4g"),
        ([], GB, Machine(8, 6 * GB), "local[2]", "1g"),
        ([], GB, Machine(32, 2 * GB), "local[2]", "1g"),
        ([], GB, Machine(32, 0), "local[2]", "1g"),
        (["--follow"], GB, LARGE, "local[2]", "1g"),
        (["--master=local[8]"], 0, LARGE, "local[8]", "4g"),
        (["--master=local[6, 3]"], 0, LARGE, "local[6, 3]", "3g"),
        (["--master=local"], GB, LARGE, "local", "1g"),
        (["--master=local[*]"], 0, Machine(16, 64 * GB), "local[*]", "8g"),
        (["--master=local[8]"], GB, Machine(8, 2 * GB), "local[8]", "1g"),
        (["--conf=spark.master=yarn"], GB, LARGE, "yarn", "1g"),
        # That heap may be just enough for two tasks with large payloads.
        (["--conf=spark.driver.memory=8g"], GB, LARGE, "local[2]", "8g"),
    ],
)
def test_cores_and_heap(launch, flags, work, machine, master, heap):
    settings = launch(*flags, work=work, machine=machine)
    assert (settings["spark.master"], settings["spark.driver.memory"]) == (master, heap)


@pytest.mark.parametrize(("conf", "tasks"), [({}, "8"), ({"spark.sql.shuffle.partitions": "2"}, "2")])
def test_a_shuffle_has_a_task_for_each_core_unless_the_user_chooses(monkeypatch, conf, tasks):
    settings = {}
    monkeypatch.setattr(os, "environ", {})
    names = ("SparkSession", "SparkContext", "SparkConf", "needs_java")
    with mock.patch.multiple(session, **dict.fromkeys(names, mock.DEFAULT)) as fakes:
        builder = fakes["SparkSession"].builder.appName()
        built = builder.getOrCreate()
        builder.config = built.conf.set = lambda key, value: settings.update({key: value}) or builder
        built.sparkContext = mock.Mock(master="local[8]", defaultParallelism=8)
        session.build("test", "local[8]", conf)
    assert settings["spark.sql.shuffle.partitions"] == tasks


def test_a_heap_from_the_environment_keeps_two_cores(launch, tmp_path):
    assert launch(PYSPARK_SUBMIT_ARGS="--driver-memory 8g pyspark-shell")["spark.master"] == "local[2]"
    (tmp_path / "spark-defaults.conf").write_text("spark.driver.memory 8g\n")
    settings = launch(SPARK_CONF_DIR=str(tmp_path))
    assert settings["spark.master"] == "local[2]" and "spark.driver.memory" not in settings


@pytest.mark.parametrize(
    ("flags", "work", "options"),
    [
        ([], 16 * MB, SHORT),
        ([], GB, local_jvm.JAVA_OPTIONS),
        (["--follow"], 0, local_jvm.JAVA_OPTIONS),
        (["--master=yarn"], 0, local_jvm.JAVA_OPTIONS),
        (["--conf=spark.driver.extraJavaOptions=-Xss4m"], 0, "-Xss4m"),
    ],
)
def test_only_a_short_local_run_does_without_the_optimizing_compiler(launch, flags, work, options):
    assert launch("--no-class-archive", *flags, work=work)["spark.driver.extraJavaOptions"] == options


@pytest.mark.parametrize(
    ("flags", "variables", "module"),
    [
        ([], {}, "spark.worker_daemon"),
        (["--master=yarn"], {}, None),
        (["--master=local-cluster[2,1,1024]"], {}, None),
        (["--conf=spark.python.daemon.module=mine"], {}, "mine"),
        ([], {"SPARK_HOME": "/opt/spark"}, None),
        ([], {"PYSPARK_PYTHON": "/opt/python"}, None),
    ],
)
def test_only_workers_with_the_drivers_pyspark_get_our_daemon(launch, flags, variables, module):
    assert launch(*flags, **variables).get("spark.python.daemon.module") == module


def test_the_daemon_has_one_thread_when_it_forks():
    code = (
        "import os, sys; from spark.worker_daemon import import_libraries; import_libraries(); "
        "print(len(os.listdir('/proc/self/task')), 'pandas' in sys.modules)"
    )
    assert subprocess.check_output([sys.executable, "-c", code], cwd=session.ROOT).split() == [b"1", b"True"]


@pytest.mark.parametrize(
    ("groups", "files", "expected"),
    [
        (None, {}, (16, 32 * GB)),
        ("0::/", {"cpu.max": "max 100000", "memory.max": "max"}, (16, 32 * GB)),
        ("0::/", {"cpu.max": "250000 100000", "memory.max": 4 * GB}, (3, 4 * GB)),
        ("0::/a/b", {"a/cpu.max": "50000 100000", "a/b/memory.high": GB, "c/memory.max": 1}, (1, GB)),
        (
            "4:cpu,cpuacct:/docker/1\n3:memory:/docker/1",
            {
                "cpu,cpuacct/cpu.cfs_quota_us": 400_000,
                "cpu,cpuacct/cpu.cfs_period_us": 100_000,
                "memory/memory.limit_in_bytes": 2 * GB,
            },
            (4, 2 * GB),
        ),
        ("4:cpu:/", {"cpu/cpu.cfs_quota_us": -1, "cpu/cpu.cfs_period_us": 100_000}, (16, 32 * GB)),
    ],
)
def test_limits_of_a_container(monkeypatch, tmp_path, groups, files, expected):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(16))
    monkeypatch.setattr(os, "sysconf", {"SC_PHYS_PAGES": 32, "SC_PAGE_SIZE": GB}.get)
    files = {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
    for name, text in (files | ({"proc/self/cgroup": groups} if groups else {})).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert inspect_machine(tmp_path) == expected


@pytest.mark.parametrize(
    ("files", "free"),
    [
        ({}, 20 * GB),
        ({"memory.max": 2 * GB, "memory.stat": f"anon {GB}\nfile {GB}\nshmem {MB}"}, GB - MB),
        ({"memory.max": "max", "memory.stat": f"anon {GB}"}, 20 * GB),
        ({"memory.limit_in_bytes": 4 * GB, "memory.stat": f"rss 1\ntotal_rss {GB}"}, 3 * GB),
    ],
)
def test_free_memory_is_what_the_container_has_left(tmp_path, files, free):
    files = {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
    files |= {"proc/self/cgroup": "0::/", "proc/meminfo": f"MemFree: 1 kB\nMemAvailable:   {20 * MB} kB"}
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert machines.measure_free_memory(tmp_path) == free


@pytest.mark.parametrize(
    ("given", "work", "is_limited"),
    [
        ({}, 100 * MB, True),
        ({"spark.master": "local[8]"}, 100 * MB, True),
        *(({}, work, False) for work in (None, MB, 2 * GB)),
        ({"spark.master": "yarn"}, 100 * MB, False),
        ({"spark.driver.extraJavaOptions": "-Xss4m"}, 100 * MB, False),
    ],
)
def test_only_a_local_run_of_medium_size_gets_directives(monkeypatch, given, work, is_limited):
    monkeypatch.setattr(os, "environ", {})
    with mock.patch.object(local_jvm, "add_directives") as add:
        local_jvm.tune_started_jvm(given, local_jvm.Launch(work))
    assert add.called == is_limited


@pytest.mark.full
@pytest.mark.parametrize(
    ("folder", "is_intact"), [("o'neil's tools é", True), ('the "new" 100%', True), ("damaged", False)]
)
def test_java_starts_with_directives_at_any_path(tmp_path, folder, is_intact):
    """Set JAVA_HOME to test another Java."""
    require_java()
    shutil.copytree(session.ROOT / "spark", tmp_path / folder / "spark")
    if not is_intact:
        (tmp_path / folder / "spark/compiler_directives.json").write_text("[{")
    code = (
        "from spark import compiler_directives, local_jvm, session\n"
        "session.submitted(None, {}, launch=local_jvm.Launch(100e6))\n"
        "print('GeneratedIterator' in compiler_directives.run_diagnostic_command('compilerDirectivesPrint'))"
    )
    environment = os.environ | {"PYTHONPATH": str(session.ROOT), "SPARK_LOCAL_IP": "127.0.0.1"}
    printed = subprocess.check_output([sys.executable, "-c", code], cwd=tmp_path / folder, env=environment)
    assert printed.decode() == f"{is_intact}\n"


@pytest.mark.parametrize("gz", [False, True])
@pytest.mark.parametrize(("done", "megabytes"), [(0, 8.8), (200, 4.4), (350, 1.4), (400, 0)])
def test_work_is_what_gold_lacks_and_a_share_of_the_same_hours(tmp_path, gz, done, megabytes):
    """The log has two hours, each with 200 lines of 20 kB."""
    arrivals = (NOON + number * 18 * SECOND for number in range(400))
    records = (MessageRecord(at, "a", 0, Publisher(), bytes(15_000)) for at in arrivals)
    write_log(records, tmp_path / "log", node="n", epoch=1, limit=100, gz=gz)
    if done:
        Progress(tmp_path / "out/gold/_sensors").finish({"n": (1, done)}, ())
    assert estimate_work(tmp_path / "log", tmp_path / "out") == pytest.approx(megabytes * 1e6, rel=0.02)
