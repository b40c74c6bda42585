"""Forwards to a real Kafka, and the tutorial that continues to Spark."""

import asyncio
import json
import re
import subprocess
import sys
from contextlib import ExitStack, closing

import pytest
from confluent_kafka import Producer

from broker.cli.main import main
from tests.forwards.support import Plant, forward
from tests.project.manual import ROOT, blocks
from tests.spark import jvm
from tests.spark.jobs import Program
from tests.support.kafka import PASSWORD, SERVER, RealKafka, download_jars, write_settings
from tests.support.ports import free_port
from tests.support.tools import require_tool
from tests.support.waiting import wait_until
from tests.system.faults.daemon import Restartable

pytestmark = [pytest.mark.full, pytest.mark.xdist_group("kafka"), pytest.mark.timeout(1800)]

TUTORIAL = ROOT / "docs/tutorials/kafka.md"
WAIT_SECONDS = 600
MESSAGES = 20_000
JAVA_PARTITIONS = """
import org.apache.kafka.clients.producer.internals.BuiltInPartitioner;
class Partitions {
    public static void main(String[] keys) {
        for (String key : keys) System.out.println(BuiltInPartitioner.partitionForKey(key.getBytes(), 7));
    }
}
"""
SAVE_ROWS = """
import json, pathlib
rows = points.selectExpr("topic", "number", "unix_seconds(received_at)").collect()
pathlib.Path("rows.json").write_text(json.dumps(rows))
"""


@pytest.fixture(scope="module")
def kafka(tmp_path_factory):
    with closing(RealKafka(tmp_path_factory.mktemp("kafka"))) as server:
        server.list_topics()
        yield server


def publish(broker, topic, payloads, *flags):
    """Return once all payloads are acknowledged."""
    command = [require_tool("mosquitto_pub", install="mosquitto-clients"), "-h", "127.0.0.1", "-q", "1", "-l"]
    lines = "".join(f"{each}\n" for each in payloads)
    subprocess.run(
        [*command, "-p", str(broker.port), "-t", topic, *flags], input=lines, text=True, check=True
    )


def test_missing_topic_is_reported_and_never_created(kafka, tmp_path, capsys):
    assert main(["check", write_settings(tmp_path, kafka.url("later"))]) == 0
    assert "the topic does not exist" in capsys.readouterr().out
    with Plant(forward(kafka.url("later"))) as plant:
        plant.send(b"1", b"")
        plant.expect_problem("the topic does not exist")
        assert "later" not in kafka.list_topics()
        kafka.create_topic("later")
        wait_until(lambda: plant.wait() or not plant.problems())
        assert kafka.values("later") == [b"1", b""]


def test_keys_have_the_partitions_of_the_java_client(kafka, tmp_path):
    require_tool("javac", install="default-jdk-headless")
    kafka.create_topic("keys", 7)
    with Plant(forward(kafka.url("keys"))) as plant:
        for number in range(20):
            plant.send(b"1", machine="m" * number)
        wait_until(lambda: plant.wait() or not plant.problems())
    found = {each.key().decode(): each.partition() for each in kafka.read("keys")}
    (tmp_path / "Partitions.java").write_text(JAVA_PARTITIONS)
    command = ["java", "-cp", f"{download_jars(SERVER)}/*", tmp_path / "Partitions.java", *found]
    assert list(map(int, subprocess.check_output(command).split())) == list(found.values())
    assert len(found) == 20


def test_limit_of_the_topic_costs_only_the_large_records_and_keeps_the_order(kafka):
    kafka.create_topic("small", settings={"max.message.bytes": "50000"})
    messages = [(f"plant/{n % 3}/state", b"%*d" % (60_000 if n % 100 == 7 else 5000, n)) for n in range(400)]

    async def send():
        await asyncio.gather(*(plant.broker.publish(*each, qos=1) for each in messages))

    with Plant(forward(kafka.url("small"))) as plant:
        asyncio.run(send())
        wait_until(lambda: plant.wait() or "failing" not in plant.problems())
        assert ["too large" in each for each in plant.errors()] == [True] * 4
    numbers = [int(each.value()) for each in sorted(kafka.read("small"), key=lambda record: record.key())]
    assert numbers == [n for first in range(3) for n in range(first, 400, 3) if n % 100 != 7]


def test_login_over_tls_with_a_wrong_and_a_right_password(kafka, tmp_path, capsys):
    def check(text):
        settings.write_text(f'listen = "127.0.0.1:0"\n{text}')
        assert main(["check", str(settings)]) == 0
        return "".join(capsys.readouterr())

    kafka.create_topic("secure")
    settings = tmp_path / "broker.toml"
    example = blocks(ROOT / "docs/operations/kafka.md", "toml")[1]
    example = example.replace("kafka1:9093/plant", f"{kafka.secure_address}/secure")
    (tmp_path / "kafka-ca.pem").write_bytes(kafka.ca.read_bytes())
    (tmp_path / "kafka.password").write_text(f"{PASSWORD}\n")
    assert "certificate verify failed" in check(example.replace("ca = ", "# "))
    assert "the topic has 4 partitions" in check(example)
    (tmp_path / "kafka.password").write_text("wrong-horse-battery\n")
    assert "Invalid username or password" in check(example)
    settings.write_text(example + 'debug = "all"')
    with closing(
        Restartable(tmp_path / "broker.db", ["log.level=info"], flags=["-c", str(settings)])
    ) as broker:
        broker.start()
        publish(broker, "plant/a", [1, 2])
        wait_until(lambda: re.search("outage.*Invalid username or password", broker.log()), interval=0.5)
        (tmp_path / "kafka.password").write_text(PASSWORD)
        assert main(["ctl", "--url", f"unix:{tmp_path}/broker.db-ctl", "reload"]) == 0
        wait_until(lambda: kafka.values("secure") == [b"1", b"2"], interval=0.5)
        assert "horse-battery" not in broker.log()
        assert broker.stop() == 0


class Tutorial:
    """Runs the page's files and commands, with local addresses and jars."""

    def __init__(self, kafka, folder, stack):
        self._kafka = kafka
        self._folder = folder
        self._stack = stack
        job, query = blocks(TUTORIAL, "python")
        job = job.replace("8 days", "1 hour")  # no backlog is dropped, however short the watermark is
        (folder / "job.py").write_text(job.replace("localhost:9092", kafka.address))
        (folder / "query.py").write_text(query + SAVE_ROWS)
        jars = download_jars(re.search(r"--packages (\S+)", TUTORIAL.read_text())[1])
        needed = ",".join(map(str, [*jars.glob("*kafka*"), *jars.glob("commons-pool*")]))
        self._environment = jvm.environment(folder)
        flags = f"--master local[2] --conf spark.ui.enabled=false --jars {needed} "
        self._environment["PYSPARK_SUBMIT_ARGS"] = flags + self._environment["PYSPARK_SUBMIT_ARGS"]

    def start_broker(self, name, address, module="broker"):
        settings = self._folder / f"{name}.toml"
        settings.write_text(blocks(TUTORIAL, "toml")[0].replace("localhost:9092", address))
        broker = Restartable(self._folder / f"{name}.db", flags=["-c", str(settings)])
        self._stack.enter_context(closing(broker)).start(module=module)
        return broker

    def start_program(self, name):
        return self._stack.enter_context(Program(self._folder, name, **self._environment))

    def count_records(self, stage):
        """Return the number of records that the job has begun (`offsets`) or finished (`commits`)."""
        batches = [int(each.name) for each in self._folder.glob(f"checkpoint/{stage}/[0-9]*")]
        if not batches:
            return 0
        offsets = (self._folder / f"checkpoint/offsets/{max(batches)}").read_text().splitlines()[-1]
        return sum(json.loads(offsets)["plant"].values())

    def wait_for_job(self, job, stage, count):
        def has_reached():
            assert job.process.poll() is None, job.errors.read_text()[-4000:]
            return self.count_records(stage) >= count

        wait_until(has_reached, timeout=WAIT_SECONDS, interval=0.1)

    def wait_for_messages(self, count):
        """Return Kafka's records once they hold this many different messages."""
        wait_until(lambda: len(set(self._kafka.values())) == count, timeout=WAIT_SECONDS, interval=2)
        return self._kafka.read()


@pytest.mark.long
def test_tutorial_gives_one_row_for_each_message_after_kills_and_a_late_backlog(kafka, tmp_path):
    def send(broker, start, stop):
        twice = ["-D", "publish", "user-property", "message_id", "forged"] * 2
        for first in range(start, stop, 500):
            publish(broker, f"plant/press{first // 500 % 7}", range(first, first + 500), "-V", "5", *twice)

    kafka.create_topic()
    with ExitStack() as stack:
        tutorial = Tutorial(kafka, tmp_path, stack)
        job = tutorial.start_program("job.py")
        late = tutorial.start_broker("late", f"127.0.0.1:{free_port()}", "tests.forwards.kafka_late_broker")
        send(late, 19_000, MESSAGES)
        late.kill()

        broker = tutorial.start_broker("broker", kafka.address)
        send(broker, 0, 4000)
        broker.kill()
        broker.start()
        tutorial.wait_for_job(job, "commits", 4000)
        send(broker, 4000, 8000)
        tutorial.wait_for_job(job, "offsets", 8000)
        job.kill()
        send(broker, 8000, 12_000)
        kafka.kill()
        send(broker, 12_000, 14_000)
        broker.kill()
        broker.start()
        kafka.start()
        send(broker, 14_000, 19_000)
        kafka.list_topics()
        job = tutorial.start_program("job.py")
        records = tutorial.wait_for_messages(19_000)
        tutorial.wait_for_job(job, "commits", len(records))

        with Producer(kafka.options) as producer:  # the kills need not have caused a repeat
            for each in records[::100]:
                producer.produce("plant", each.value(), each.key(), headers=each.headers())
        tutorial.start_broker("late", kafka.address)
        devices = blocks(TUTORIAL, "sh")[2]
        devices = devices.replace(
            "pybroker pub", f"{sys.executable} -m broker pub -h 127.0.0.1 -p {broker.port}"
        )
        subprocess.run(["sh", "-ec", devices], check=True)
        tutorial.wait_for_job(job, "commits", len(tutorial.wait_for_messages(MESSAGES + 2)))
        job.kill()
        query = tutorial.start_program("query.py")
        assert query.process.wait() == 0, query.errors.read_text()[-4000:]

    assert re.search(r"plant/oven\| *temperature\| *121.5", query.out.read_text())
    rows = [row for row in json.loads((tmp_path / "rows.json").read_text()) if "press" in row[0]]
    assert sorted(value for _, value, _ in rows) == list(range(MESSAGES))
    times = {value: seconds for _, value, seconds in rows}
    assert times[0] - times[MESSAGES - 1] > 24 * 3600
    for key in {each.key() for each in records}:
        numbers = list(dict.fromkeys(int(each.value()) for each in records if each.key() == key))
        assert numbers == sorted(numbers)
