"""`format("mqtt")` as a source, against a real broker. Only the last test needs a JVM."""

import pickle
import time

import pytest
from paho.mqtt import publish as paho
from paho.mqtt.client import MQTTv5
from pyspark.sql.types import BinaryType, StringType, StructType

from spark.live import MqttDataSource
from spark.mqtt.line import Gone, Line, Window
from spark.mqtt.options import Address
from spark.mqtt.replay import DataLoss
from tests.spark import brokers, jvm
from tests.spark.jobs import Program
from tests.spark.logs import rows_of
from tests.system.faults.daemon import MEMORY, restartable

RULE = "queues.rules=sensors/#=lake"


@pytest.fixture(scope="module")
def broker(tmp_path_factory):
    with brokers.broker_with_dedup(tmp_path_factory.mktemp("source"), RULE) as running:
        yield running


def publish(broker, topic, numbers, width=0, **properties):
    with Line(Address(port=broker.port)) as line:
        line.connect("publisher")
        window = Window(line, 100)
        for number in numbers:
            window.publish(topic, str(number).ljust(width).encode(), 1, False, properties)
        window.settle()


def source(broker, stream, **options):
    options |= {"port": broker.port, "stream": stream}
    return MqttDataSource({name: str(value) for name, value in options.items()})


def plan(reader, start):
    reader.prepareForTriggerAvailableNow()
    return reader.latestOffset(start, reader.getDefaultReadLimit())


def read(reader, *offsets):
    task = pickle.loads(pickle.dumps(reader))
    return [row for part in reader.partitions(*offsets) for row in rows_of(task.read(part))]


def numbers(rows):
    return [int(row["payload"]) for row in rows]


def test_rows_have_the_topic_and_properties_of_the_publisher(broker):
    paho.single("sensors/a", "0", 1, hostname="127.0.0.1", port=broker.port, protocol=MQTTv5)
    own = [("offset", "99"), ("skipped", "true")]
    publish(broker, "sensors/b", [1], user_property=own, content_type="text/plain", correlation_data=b"\xff")
    first, second = read(source(broker, "$queue/lake", partitions=5).reader(None))
    assert (first["offset"], first["topic"], first["user_properties"]) == (1, "sensors/a", None)
    assert (second["offset"], second["content_type"], second["correlation_data"]) == (
        2,
        "text/plain",
        b"\xff",
    )
    assert [tuple(pair.values()) for pair in second["user_properties"]] == own
    assert abs(first["received_at"].timestamp() - time.time()) < 600
    for options in ({"topicFilter": "+/b"}, {"startingOffsets": 2}):
        assert read(source(broker, "$queue/lake", **options).reader(None)) == [second]


def test_a_given_schema_selects_columns(broker):
    data = source(broker, "narrow")
    data.streamReader(None).initialOffset()  # creates the stream
    publish(broker, "narrow", [1])
    schema = StructType().add("payload", BinaryType()).add("topic", StringType())
    assert [list(row.items()) for row in read(data.reader(schema))] == [
        [("payload", b"1"), ("topic", "narrow")]
    ]
    with pytest.raises(ValueError, match="the schema names value"):
        data.reader(schema.add("value", StringType()))


def test_a_repeated_first_batch_starts_where_it_did(broker):
    data = source(broker, "plain/topic", startingOffsets="latest", maxRecordsPerTrigger=7, partitions=3)
    reader = data.streamReader(None)
    start = reader.initialOffset()  # starts the recording
    publish(broker, "plain/topic", range(10))
    while (end := reader.latestOffset(start, reader.getDefaultReadLimit()))["end"] < 8:
        time.sleep(0.05)
    reader.stop()
    reader = data.streamReader(None)
    assert numbers(read(reader, reader.initialOffset(), end)) == [*range(7)]
    last = plan(reader, end)
    assert numbers(read(reader, end, last)) == [7, 8, 9]
    assert plan(reader, last) == last and read(reader, last, last) == []
    with pytest.raises(ValueError, match="the checkpoint is for plain/topic"):
        plan(source(broker, "other").streamReader(None), last)


def test_expired_messages_are_skipped_also_at_the_end(broker):
    for number in range(5):
        publish(broker, "$queue/expiry", [number], message_expiry_interval=9999 if number % 2 else 1)
    time.sleep(1.1)
    assert numbers(read(source(broker, "$queue/expiry").reader(None))) == [1, 3]


def test_live_gap(broker):
    strict = source(broker, "short").streamReader(None)
    lenient = source(broker, "short", failOnDataLoss=False).streamReader(None)
    start = strict.initialOffset()
    publish(broker, "short", range(1, 6))
    planned = plan(strict, start)
    publish(broker, "short", range(6, 301))  # a stream keeps 100
    with pytest.raises(DataLoss, match="retention deleted offsets 1 to"):
        plan(strict, start)
    with pytest.raises(DataLoss, match="lacks messages from offset 1 "):
        read(strict, start, planned)
    assert read(lenient, start, planned) == []
    assert numbers(read(lenient, planned, plan(lenient, planned)))[-100:] == [*range(201, 301)]


def test_live_restart(broker):
    publish(broker, "$queue/large", range(300), width=100_000)  # more than the sockets buffer
    reader = source(broker, "$queue/large").reader(None)
    batches = reader.read(*reader.partitions())
    before = numbers(rows_of([next(batches)]))
    broker.kill()
    broker.launch()
    assert before + numbers(rows_of(batches)) == [*range(300)]


def test_live_new_epoch():
    with restartable(MEMORY) as broker:
        broker.start()
        strict = source(broker, "$queue/q").streamReader(None)
        lenient = source(broker, "$queue/q", failOnDataLoss=False).streamReader(None)
        start = strict.initialOffset()
        publish(broker, "$queue/q", [1, 2])
        planned = plan(strict, start)
        broker.kill()
        with pytest.raises(Gone, match="there is no broker"):
            read(source(broker, "$queue/q", timeout=0.1).streamReader(None), start, planned)
        broker.start()
        publish(broker, "$queue/q", [3, 4, 5])
        with pytest.raises(DataLoss, match="lacks messages"):
            read(strict, start, planned)
        with pytest.raises(DataLoss, match="changed from"):
            plan(strict, planned)
        assert numbers(read(lenient, planned, plan(lenient, planned))) == [3, 4, 5]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({}, "needs the option stream"),
        ({"stream": "a/#"}, "option stream"),
        ({"stream": "a", "topicFilter": "a#"}, "option topicFilter"),
        ({"stream": "a", "startingOffsets": "0"}, "expected earliest, latest or an offset"),
    ],
)
def test_invalid_options(options, message):
    with pytest.raises(ValueError, match=message):
        MqttDataSource(options).streamReader(None)


COPY_QUERY = """
import sys
from pyspark.sql import SparkSession
from spark.live import register

spark = SparkSession.builder.master("local[2]").getOrCreate()
register(spark)
broker = {"port": sys.argv[1], "username": "spark", "password": "secret-word", "timeout": 120}
reader = spark.readStream.format("mqtt").options(**broker)
rows = reader.load(stream="$queue/in", maxRecordsPerTrigger=100, partitions=2)
writer = rows.selectExpr("'$queue/out' as topic", "payload").writeStream
if sys.argv[2] == "once":
    writer = writer.trigger(availableNow=True)
writer.start(format="mqtt", checkpointLocation=sys.argv[3], **broker).awaitTermination()
"""


@pytest.mark.full
def test_exactly_once_across_kills_of_the_query_and_the_broker(broker, tmp_path):
    checkpoint = tmp_path / "checkpoint"
    output = source(broker, "$queue/out").reader(None)

    def query(mode):
        arguments = ["-c", COPY_QUERY, str(broker.port), mode, str(checkpoint)]
        return Program(tmp_path / "jobs", *arguments, **jvm.environment(tmp_path))

    def wait_for_batch(job, number):
        while not (checkpoint / "commits" / str(number)).exists():
            assert job.process.poll() is None, job.errors.read_text()[-3000:]
            time.sleep(0.05)

    publish(broker, "$queue/in", range(100))
    with query("follow") as job:
        wait_for_batch(job, 0)
        broker.kill()
        broker.start()
        publish(broker, "$queue/in", range(100, 400))
        wait_for_batch(job, 1)
    # As if the kill had come after the batch was published, but before Spark recorded that.
    newest = max(int(path.name) for path in checkpoint.glob("offsets/[0-9]*"))
    for name in (str(newest), f".{newest}.crc"):
        (checkpoint / "commits" / name).unlink(missing_ok=True)
    broker.kill()
    broker.start()
    with query("once") as job:
        assert job.end() == 0, job.errors.read_text()[-3000:]
    assert sorted(numbers(read(output))) == [*range(400)]
    written = [*checkpoint.rglob("*"), *(tmp_path / "jobs").iterdir()]
    assert not any(b"secret-word" in path.read_bytes() for path in written if path.is_file())
