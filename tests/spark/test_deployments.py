"""The manual's table of Spark versions: a standalone cluster, Spark Connect, older Sparks and jars."""

import fcntl
import json
import os
import socket
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pyspark
import pytest

from broker.message_log.line import MessageRecord
from spark.session import JAVA_OPTIONS, SHORT_RUN_FLAGS
from spark.tools.logfiles import write_log
from spark.tools.samples import Options, messages
from tests.message_log.files import write_segments
from tests.spark import jvm
from tests.spark.jobs import ROOT, Program
from tests.spark.logs import AT, EPOCH, NODE, WHO
from tests.spark.shipping import run_ship
from tests.support.ports import free_port
from tests.support.tools import require_tool
from tests.system.faults.daemon import restartable

pytestmark = [pytest.mark.full, pytest.mark.slow]

SPARK_HOME = Path(pyspark.__file__).parent
USER_PROGRAM = str(Path(__file__).with_name("user_program.py"))


@contextmanager
def downloading():
    """Keep other test processes from using a download before it is complete."""
    (ROOT / "build").mkdir(exist_ok=True)
    with open(ROOT / "build" / "downloads.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


class Deployment:
    """Starts Spark's programs on loopback, with a log of ten messages in each of two hours."""

    def __init__(self, folder, broker, stack):
        self.folder = folder
        self.broker = broker
        self.stack = stack
        self.log = str(folder / "log")
        self.out = str(folder / "out")
        self.environment = jvm.environment(folder) | {
            "JAVA_TOOL_OPTIONS": " ".join(SHORT_RUN_FLAGS),
            "SPARK_HOME": str(SPARK_HOME),
            "SPARK_LOCAL_DIRS": str(folder),
            "TZ": "Asia/Kolkata",
        }
        del self.environment["PYSPARK_SUBMIT_ARGS"]
        for hour in range(2):
            records = [MessageRecord(AT + hour * 3_600_000_000, "zigbee2mqtt/a", 4, WHO, b'{"t":1.5}')] * 10
            write_segments(folder / "log", "messages", records, node=NODE, epoch=EPOCH, first=hour * 10)

    def use_bucket(self, url):
        assert run_ship(self.log, f"{url}/log") == 0
        self.log = f"{url}/log"
        self.out = f"{url}/out"

    def use_spark(self, version):
        target = ROOT / "build" / f"pyspark-{version}"
        with downloading():
            if not target.exists():
                install = [sys.executable, "-m", "pip", "install", "--no-deps", "--target", target]
                subprocess.run(
                    [*install, f"pyspark=={version}"], env=os.environ | {"PIP_CONSTRAINT": ""}, check=True
                )
        self.environment |= {
            "SPARK_HOME": str(target / "pyspark"),
            "PYSPARK_PYTHON": str(jvm.worker_python(self.folder / "older", target / "pyspark")),
        }

    def travel(self, options, settings):
        program = Path(__file__).with_name("journey.py")
        job = self.start("spark-submit", *options, program, self.folder / "journey", json.dumps(settings))
        assert job.process.wait() == 0, job.out.read_text()[-6000:] + job.errors.read_text()[-2000:]

    def start(self, script, *arguments):
        executable = (
            sys.executable if script == "python" else f"{self.environment['SPARK_HOME']}/bin/{script}"
        )
        program = Program(
            self.folder / "jobs", *map(str, arguments), executable=executable, **self.environment
        )
        return self.stack.enter_context(program)

    def run_user_program(self, session, *launcher):
        job = self.start(*launcher, USER_PROGRAM, session, self.broker.port, self.log, self.out)
        assert job.process.wait() == 0, job.out.read_text()[-4000:] + job.errors.read_text()[-4000:]
        results = json.loads((self.folder / "jobs" / "results.json").read_text())
        assert results["exit_code"] == 0, job.out.read_text()[-4000:] + job.errors.read_text()[-4000:]
        assert (results["logged"], results.get("queued", 10)) == (20, 10)
        assert results["points"] == [*range(20)]
        assert results["increases"] == {"zigbee2mqtt/plug": 3, "plain": 3}
        report = (self.folder / "jobs" / "report.html").read_text()
        assert "zigbee2mqtt/a" in report and "22:13" in report
        return results


@pytest.fixture
def deployment(tmp_path):
    with restartable() as broker, ExitStack() as stack:
        broker.start()
        yield Deployment(tmp_path, broker, stack)


def wait_for_port(server, port):
    while True:
        assert server.process.poll() is None, server.errors.read_text()[-3000:]
        with socket.socket() as probe:
            if probe.connect_ex(("127.0.0.1", port)) == 0:
                return
        time.sleep(0.2)


def conf(*settings):
    return [word for setting in settings for word in ("--conf", setting)]


def test_spark_submit_to_a_standalone_cluster(deployment, s3_url, tmp_path):
    deployment.use_bucket(s3_url)
    deployment.environment["SPARK_MASTER_OPTS"] = "-Dspark.master.rest.enabled=false"
    port = free_port()
    url = f"spark://127.0.0.1:{port}"
    loopback = ["--host", "127.0.0.1", "--webui-port", 0]
    master = deployment.start(
        "spark-class", "org.apache.spark.deploy.master.Master", *loopback, "--port", port
    )
    wait_for_port(master, port)
    for name in ("one", "two"):
        resources = ["--cores", 1, "--memory", "1g", "--work-dir", tmp_path / name]
        deployment.start("spark-class", "org.apache.spark.deploy.worker.Worker", *loopback, *resources, url)
    settings = conf(
        "spark.sql.shuffle.partitions=3",
        "spark.sql.parquet.compression.codec=snappy",
        "spark.cores.max=2",
        "spark.scheduler.minRegisteredResourcesRatio=1",
    )
    results = deployment.run_user_program("build", "spark-submit", "--master", url, *settings)
    assert {Path(folder).relative_to(tmp_path).parts[0] for folder in results["folders"]} == {"one", "two"}
    names = ("master", "sql.shuffle.partitions", "sql.parquet.compression.codec", "ui.enabled")
    assert [results["settings"].get(f"spark.{name}") for name in names] == [url, "3", "snappy", None]


def test_spark_connect(deployment):
    port = free_port()
    settings = conf("spark.connect.grpc.binding.address=127.0.0.1", f"spark.connect.grpc.binding.port={port}")
    settings += conf("spark.sql.shuffle.partitions=2")
    main_class = "org.apache.spark.sql.connect.service.SparkConnectServer"
    wait_for_port(deployment.start("spark-submit", "--class", main_class, *settings, "spark-internal"), port)
    deployment.environment |= {"SPARK_REMOTE": f"sc://127.0.0.1:{port}", "no_grpc_proxy": "127.0.0.1"}
    assert deployment.run_user_program("build", "python")["session"] == "pyspark.sql.connect.session"


@pytest.mark.parametrize(("version", "storage"), [("3.5.10", "folder"), ("4.0.5", "s3"), ("4.1.4", "folder")])
def test_default_session_of_an_older_spark(deployment, request, version, storage):
    if storage == "s3":
        deployment.use_bucket(request.getfixturevalue("s3_url"))
    deployment.use_spark(version)
    assert deployment.run_user_program("default", "spark-submit")["version"] == version


@downloading()
def jars(*artifacts):
    """Download jars with Maven into build/, and return the options of spark-submit."""
    repository = ROOT / "build" / "maven"
    files = []
    for artifact in artifacts:
        group, name, version = artifact.split(":")
        files.append(repository.joinpath(*group.split("."), name, version, f"{name}-{version}.jar"))
        if not files[-1].exists():
            get = [require_tool("mvn", install="maven"), "-q", "-B", "dependency:get", "-Dtransitive=false"]
            subprocess.run([*get, f"-Dartifact={artifact}", f"-Dmaven.repo.local={repository}"], check=True)
    return ["--jars", ",".join(map(str, files))]


@pytest.mark.long
@pytest.mark.timeout(1800)
@pytest.mark.parametrize(
    ("version", "scala", "delta", "place"),
    [("3.5.10", "2.12", "3.3.2", "database"), ("4.0.5", "2.13", "4.0.1", "folder")],
)
def test_with_the_jar_of_delta(deployment, version, scala, delta, place):
    deployment.use_spark(version)
    if place == "database":  # that journey is long enough to repay the optimizing compiler
        deployment.environment["JAVA_TOOL_OPTIONS"] = JAVA_OPTIONS
    options = jars(f"io.delta:delta-spark_{scala}:{delta}", f"io.delta:delta-storage:{delta}") + conf(
        "spark.sql.extensions=io.delta.sql.DeltaSparkSessionExtension",
        "spark.sql.catalog.spark_catalog=org.apache.spark.sql.delta.catalog.DeltaCatalog",
        "spark.databricks.delta.snapshotPartitions=1",
    )
    settings = {"database": "iot"} if place == "database" else {"table": "delta", "out": deployment.out}
    deployment.travel(options, settings)


@pytest.mark.long
@pytest.mark.timeout(1800)
@pytest.mark.parametrize(
    ("version", "runtime", "place"), [("3.5.10", "3.5_2.12", "folder"), ("4.1.4", "4.1_2.13", "database")]
)
def test_with_the_runtime_of_iceberg(deployment, tmp_path, version, runtime, place):
    deployment.use_spark(version)
    options = jars(f"org.apache.iceberg:iceberg-spark-runtime-{runtime}:1.12.0") + conf(
        "spark.sql.extensions=org.apache.iceberg.spark.extensions.IcebergSparkSessionExtensions",
        "spark.sql.catalog.lake=org.apache.iceberg.spark.SparkCatalog",
        "spark.sql.catalog.lake.type=hadoop",
        f"spark.sql.catalog.lake.warehouse={tmp_path}/warehouse",
    )
    settings = (
        {"database": "lake.iot"} if place == "database" else {"table": "iceberg", "out": deployment.out}
    )
    deployment.travel(options, settings)


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_with_hadoop_aws(deployment, s3_url, minio):
    deployment.use_spark("3.5.10")
    deployment.use_bucket(s3_url)
    options = jars("org.apache.hadoop:hadoop-aws:3.3.4", "com.amazonaws:aws-java-sdk-bundle:1.12.262") + conf(
        f"spark.hadoop.fs.s3a.endpoint={minio['AWS_ENDPOINT_URL']}",
        "spark.hadoop.fs.s3a.path.style.access=true",
        "spark.hadoop.fs.s3a.aws.credentials.provider=com.amazonaws.auth.EnvironmentVariableCredentialsProvider",
    )
    deployment.log, deployment.out = (url.replace("s3:", "s3a:") for url in (deployment.log, deployment.out))
    deployment.run_user_program("default", "spark-submit", *options)
    deployment.travel(options, {"out": f"{deployment.out}-2"})


def test_the_event_log_shows_the_rows_that_spark_read_aggregated_and_wrote(deployment, tmp_path):
    """The command is the script that the wheel installs for spark-submit."""
    write_log(messages(Options(messages=20_000)), tmp_path / "samples")
    (tmp_path / "events").mkdir()
    settings = conf("spark.eventLog.enabled=true", f"spark.eventLog.dir={tmp_path}/events")
    settings += conf("spark.eventLog.compress=false", "spark.eventLog.rolling.enabled=false")
    script = Path(sys.executable).with_name("pybroker-spark.py")
    job = deployment.start("spark-submit", *settings, script, "--log", tmp_path / "samples", "--out", "out")
    assert job.process.wait() == 0, job.out.read_text()[-4000:] + job.errors.read_text()[-4000:]
    [file] = (tmp_path / "events").glob("local-*")
    tasks = [
        event["Task Metrics"]
        for event in map(json.loads, file.read_text().splitlines())
        if "Task Metrics" in event
    ]
    names = {"Input": "Records Read", "Shuffle Write": "Shuffle Records Written", "Output": "Records Written"}
    counts = {part: sum(task[f"{part} Metrics"][name] for task in tasks) for part, name in names.items()}
    print(counts)
    assert counts["Input"] > 100_000 and counts["Shuffle Write"] > 20_000 and counts["Output"] > 60_000
