"""Kafka for tests and benchmarks: librdkafka's mock cluster, and a real server from Maven Central."""

import ctypes
import fcntl
import subprocess
from contextlib import closing
from pathlib import Path

import trustme
from confluent_kafka import Consumer, KafkaError, TopicPartition, cimpl
from confluent_kafka.admin import AdminClient, NewTopic
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_pem_private_key,
)

from tests.support.ports import free_port
from tests.support.tools import require_tool
from tests.support.waiting import wait_until

BUILD = Path(__file__).parents[2] / "build"
SERVER = "org.apache.kafka:kafka_2.13:4.4.0"
WAIT_SECONDS = 200
CLUSTER_ID = "AAAAAAAAAAAAAAAAAAAABw"
PASSWORD = "right-horse-battery"
SERVER_SETTINGS = """
process.roles=broker,controller
node.id=1
controller.quorum.voters=1@{controller}
listeners=PLAINTEXT://{plain},SASL_SSL://{secure},CONTROLLER://{controller}
listener.security.protocol.map=PLAINTEXT:PLAINTEXT,SASL_SSL:SASL_SSL,CONTROLLER:PLAINTEXT
controller.listener.names=CONTROLLER
log.dirs=data
offsets.topic.replication.factor=1
offsets.topic.num.partitions=1
ssl.keystore.type=PEM
ssl.keystore.location=server.pem
sasl.enabled.mechanisms=PLAIN
listener.name.sasl_ssl.plain.sasl.jaas.config=\
org.apache.kafka.common.security.plain.PlainLoginModule required user_ann="{password}";
"""
POM = """<project>
  <modelVersion>4.0.0</modelVersion>
  <groupId>pybroker</groupId><artifactId>tests</artifactId><version>0</version>
  <dependencies>
    <dependency><groupId>{}</groupId><artifactId>{}</artifactId><version>{}</version></dependency>
  </dependencies>
</project>
"""


def download_jars(artifact):
    """Return a folder in build/ with the jars of `GROUP:NAME:VERSION` and of its dependencies."""
    group, name, version = artifact.split(":")
    folder = BUILD / f"{name}-{version}"
    folder.mkdir(parents=True, exist_ok=True)
    with open(BUILD / "downloads.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (folder / "jars").exists():
            (folder / "pom.xml").write_text(POM.format(group, name, version))
            copy = [require_tool("mvn", install="maven"), "-q", "-B", "dependency:copy-dependencies"]
            options = ["-DoutputDirectory=partial", f"-Dmaven.repo.local={BUILD / 'maven'}"]
            subprocess.run([*copy, *options], cwd=folder, check=True)
            (folder / "partial").rename(folder / "jars")
    return folder / "jars"


def write_settings(folder, url, *lines):
    """Write a broker's settings with one forward, which gets *lines* too. Return their path."""
    broker = ['listen = "127.0.0.1:0"', 'store.path = ":memory:"']
    forward = ["[[forwards]]", 'name = "lake"', 'topic = "plant/#"', f'to = "{url}"']
    (folder / "broker.toml").write_text("\n".join([*broker, *forward, *lines]))
    return str(folder / "broker.toml")


class Cluster:
    """What both kinds of server offer to a test."""

    address = ""

    def url(self, topic="plant"):
        return f"kafka://{self.address}/{topic}"

    def read(self, topic="plant"):
        """Return all records of a topic, in order for each partition."""
        options = {"group.id": "tests", "enable.auto.commit": False, "enable.partition.eof": True}
        with closing(Consumer({**self.options, **options, "fetch.wait.max.ms": 10})) as consumer:
            unfinished = set(consumer.list_topics(topic, WAIT_SECONDS).topics[topic].partitions)
            consumer.assign([TopicPartition(topic, number, 0) for number in unfinished])
            records = []
            while unfinished:
                record = consumer.poll(WAIT_SECONDS)
                if record.error() is None:
                    records.append(record)
                else:
                    assert record.error().code() == KafkaError._PARTITION_EOF, record.error()
                    unfinished.discard(record.partition())
            return records

    def values(self, topic="plant"):
        return [record.value() for record in self.read(topic)]

    @property
    def options(self):
        return {"bootstrap.servers": self.address, "log_level": 0}


class MockKafka(Cluster):
    """One mock server on loopback. The Python package does not wrap the functions that make it fail."""

    PRODUCE_REQUEST = 0

    def __init__(self):
        self._library = library = ctypes.CDLL(cimpl.__file__)
        for name in ("conf_new", "new", "mock_cluster_new"):
            getattr(library, f"rd_kafka_{name}").restype = ctypes.c_void_p
        library.rd_kafka_mock_cluster_bootstraps.restype = ctypes.c_char_p
        settings = ctypes.c_void_p(library.rd_kafka_conf_new())
        library.rd_kafka_conf_set(settings, b"log_level", b"0", None, ctypes.c_size_t(0))
        self._owner = ctypes.c_void_p(library.rd_kafka_new(0, settings, None, ctypes.c_size_t(0)))
        self._cluster = ctypes.c_void_p(library.rd_kafka_mock_cluster_new(self._owner, 1))
        self.address = self._call("cluster_bootstraps").decode()

    def _call(self, name, *arguments):
        return getattr(self._library, f"rd_kafka_mock_{name}")(self._cluster, *arguments)

    def create_topic(self, name="plant", partitions=4):
        self._call("topic_create", name.encode(), partitions, 1)

    def set_topic_error(self, code, name="plant"):
        self._call("topic_set_error", name.encode(), code)

    def fail_writes(self, *codes):
        """Answer the next Produce requests with these errors."""
        errors = (ctypes.c_int * len(codes))(*codes)
        self._call("push_request_errors_array", self.PRODUCE_REQUEST, ctypes.c_size_t(len(codes)), errors)

    def withhold_next_answer(self):
        """Store the records of the next Produce request, and answer it after an hour."""
        self._call(
            "broker_push_request_error_rtts", 1, self.PRODUCE_REQUEST, ctypes.c_size_t(1), 0, 3_600_000
        )

    def advertise(self, port):
        """Name this port in the metadata, and go on listening on the old one."""
        self._call("broker_set_host_port", 1, b"127.0.0.1", port)

    def delay_answers(self, seconds):
        self._call("broker_set_rtt", 1, int(1000 * seconds))

    def kill(self):
        self._call("broker_set_down", 1)

    def start(self):
        self._call("broker_set_up", 1)

    def close(self):
        self._call("cluster_destroy")
        self._library.rd_kafka_destroy(self._owner)


class RealKafka(Cluster):
    """One server on loopback. `secure_address` takes the user ann over TLS, with the authority in `ca`."""

    def __init__(self, folder):
        self._folder = folder
        self.address, self.secure_address, controller = (f"127.0.0.1:{free_port()}" for _ in range(3))
        authority = trustme.CA()
        self.ca = folder / "ca.pem"
        authority.cert_pem.write_to_path(self.ca)
        issued = authority.issue_cert("127.0.0.1")
        key = load_pem_private_key(issued.private_key_pem.bytes(), None)
        pkcs8 = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
        (folder / "server.pem").write_bytes(pkcs8 + issued.cert_chain_pems[0].bytes())
        settings = SERVER_SETTINGS.format(
            plain=self.address, secure=self.secure_address, controller=controller, password=PASSWORD
        )
        (folder / "kafka.properties").write_text(settings)
        java = require_tool("java", install="default-jre-headless")
        flags = ["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-Xmx512m"]
        self._java = [java, *flags, "-cp", f"{download_jars(SERVER)}/*"]
        prepare = ["kafka.tools.StorageTool", "format", "-t", CLUSTER_ID, "-c", "kafka.properties"]
        subprocess.run([*self._java, *prepare], cwd=folder, check=True, capture_output=True)
        self.start()

    def start(self):
        """Start the process. Clients wait until it answers."""
        with open(self._folder / "kafka.log", "a") as log:
            command = [*self._java, "kafka.Kafka", "kafka.properties"]
            self.process = subprocess.Popen(command, cwd=self._folder, stdout=log, stderr=log)

    def list_topics(self):
        return AdminClient(self.options).list_topics(timeout=WAIT_SECONDS).topics

    def create_topic(self, name="plant", partitions=4, settings=None):
        admin = AdminClient(self.options)
        topic = NewTopic(name, partitions, config=settings or {})
        admin.create_topics([topic], request_timeout=WAIT_SECONDS)[name].result()
        wait_until(lambda: name in self.list_topics(), interval=0.2)

    def kill(self):
        self.process.kill()
        self.process.wait()

    close = kill
