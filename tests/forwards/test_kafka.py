"""Forwards to librdkafka's mock cluster. test_kafka_server.py has what needs a real Kafka."""

import asyncio
import logging
import re
import sys
import tarfile
import threading
import time
from contextlib import closing
from socketserver import BaseRequestHandler, TCPServer

import pytest
import trustme
from confluent_kafka import KafkaError
from paho.mqtt.publish import single

from broker import ConfigError, Unavailable
from broker.cli.main import main
from broker.config.forward import Forward
from broker.forwards.kafka_producer import Producer, ProducerSettings, Record
from tests.forwards.support import Plant, forward
from tests.support.kafka import MockKafka, write_settings
from tests.support.paho import Paho
from tests.support.ports import free_port
from tests.support.waiting import wait_until
from tests.system.faults.daemon import Restartable

NOWHERE = "kafka://127.0.0.1:1/plant"


@pytest.fixture
def kafka():
    with closing(MockKafka()) as cluster:
        cluster.create_topic()
        yield cluster


def send_together(plant, payloads):
    async def publish():
        await asyncio.gather(*(plant.broker.publish("plant/press/state", each, qos=1) for each in payloads))

    asyncio.run(publish())
    plant.wait_for_handlers()


def test_record_is_the_message(kafka):
    with Plant(forward(kafka.url(), options={"compression": {"type": "zstd"}, "acks": "all"})) as plant:
        with closing(Paho("press-1")) as device:
            device.client.username_pw_set("ann")
            device.connect("127.0.0.1", plant.port)
            pairs = [("message_id", "forged"), ("ü", "1"), ("ü", ""), ("offset", "7")]
            before = time.time()
            device.publish("plant/ü/state", b"\0\xff", 2, True, ContentType="a/b", UserProperty=pairs)
        plant.send(b"", machine="ü")
        first, empty = kafka.read()
    assert (first.key().decode(), first.value(), empty.value()) == ("plant/ü/state", b"\0\xff", b"")
    assert before - 1 <= first.timestamp()[1] / 1000 <= time.time() + 1
    (name, message_id), *others = first.headers()
    assert name == "message_id" and re.fullmatch(b"[0-9a-f]{32}", message_id)
    assert others == [
        ("sender", b"press-1"),
        ("qos", b"2"),
        ("retain", b"true"),
        ("user_name", b"ann"),
        ("content_type", b"a/b"),
        ("user.message_id", b"forged"),
        ("user.ü", b"1"),
        ("user.ü", b""),
        ("user.offset", b"7"),
    ]
    assert empty.headers()[0][1] != message_id
    assert empty.headers()[1:] == [("sender", b""), ("qos", b"1"), ("retain", b"false")]


def test_record_that_is_too_large_is_a_dead_letter_and_repeats_no_other(kafka):
    with Plant(forward(kafka.url())) as plant:
        send_together(plant, [b"1", b"2", bytes(1_010_000), b"3"])
        [error] = plant.errors()
        assert "too large" in error and "message.max.bytes" in error
        assert kafka.values() == [b"1", b"2", b"3"]
        assert "failing" not in plant.problems()


def test_later_records_do_not_overtake_a_failed_batch(kafka):
    payloads = [b"%300d" % number for number in range(100)]
    with Plant(forward(kafka.url(), options={"message.max.bytes": 5000})) as plant:
        kafka.fail_writes(0, 0, KafkaError.UNKNOWN)
        send_together(plant, payloads)
        plant.wait()
        assert kafka.values() == payloads


@pytest.mark.parametrize("code", ["MSG_SIZE_TOO_LARGE", "INVALID_RECORD", "INVALID_TIMESTAMP"])
def test_refused_record_is_a_dead_letter_at_once(kafka, code):
    with Plant(forward(kafka.url())) as plant:
        kafka.fail_writes(getattr(KafkaError, code))
        plant.send(b"bad")
        plant.send(b"good")
        assert (len(plant.errors()), kafka.values()) == (1, [b"good"])


@pytest.mark.parametrize(
    ("codes", "cause"),
    [
        ([KafkaError.TOPIC_AUTHORIZATION_FAILED], "authorization failed"),
        ([KafkaError.NOT_ENOUGH_REPLICAS] * 7, "in-sync replicas"),
        ([KafkaError.OUT_OF_ORDER_SEQUENCE_NUMBER], "sequence"),  # fatal for the producer
    ],
)
def test_other_error_is_an_outage(kafka, codes, cause, caplog):
    with Plant(forward(kafka.url())) as plant:
        kafka.fail_writes(*codes)
        plant.send(b"1", b"2")
        plant.wait()
        assert cause in caplog.text
        assert (plant.errors(), kafka.values()) == ([], [b"1", b"2"])


def test_failed_partition_is_an_outage_beside_a_refused_record(kafka):
    settings = ProducerSettings(Forward(**forward(kafka.url())), "", kafka.address, "plant")
    records = [Record(key, key.encode(), b"", 1, []) for key in "abcdefgh"]  # for several partitions
    with closing(Producer(settings, "Kafka", is_stopping=lambda: False)) as producer:
        producer.connect()
        kafka.fail_writes(KafkaError.INVALID_RECORD, KafkaError.TOPIC_AUTHORIZATION_FAILED)
        with pytest.raises(Unavailable, match="authorization failed"):
            producer.send(records, lambda message_id: None)


def test_messages_wait_through_an_outage_and_a_reload(kafka, caplog):
    with Plant(forward(kafka.url())) as plant:
        plant.send(b"1")
        kafka.kill()
        plant.send(b"2", b"3")
        received_by = time.time()
        plant.expect_problem("Connection refused")
        plant.reload(forward(kafka.url(), timeout=40))
        kafka.start()
        plant.wait()
        assert (plant.problems(), kafka.values()) == ("", [b"1", b"2", b"3"])
        assert kafka.read()[-1].timestamp()[1] <= 1000 * received_by
    assert "Traceback" not in caplog.text


def test_stop_does_not_wait_for_a_silent_server_and_the_repeat_keeps_its_id(kafka, tmp_path):
    settings = write_settings(tmp_path, kafka.url(), "timeout = 3000")
    with closing(Restartable(tmp_path / "broker.db", flags=["-c", settings])) as broker:
        broker.start("capacity.grace_time=0.2")
        kafka.withhold_next_answer()
        single("plant/a", "1", 1, hostname="127.0.0.1", port=broker.port)
        wait_until(kafka.read, interval=0.2)
        assert broker.stop() == 0
        broker.start()
        wait_until(lambda: len(kafka.read()) == 2, interval=0.2)
        assert broker.stop() == 0
    first, repeat = kafka.read()
    assert (first.headers(), first.timestamp()) == (repeat.headers(), repeat.timestamp())


def test_idle_producer_ends_in_an_outage(kafka, monkeypatch):
    monkeypatch.setattr("broker.forwards.kafka.WATCH_SECONDS", 0.05)
    with Plant(forward(kafka.url())) as plant:
        plant.send(b"1")
        kafka.kill()
        wait_until(lambda: all(each.name != "forward" for each in threading.enumerate()))
        kafka.start()
        plant.send(b"2")
        assert kafka.values() == [b"1", b"2"]


def test_record_without_an_answer_is_not_done(kafka, caplog):
    with Plant(forward(kafka.url(), timeout=1)) as plant:
        kafka.withhold_next_answer()
        plant.send(b"1")
        assert "no answer in time" in caplog.text
        wait_until(lambda: plant.wait() or len(kafka.read()) >= 2)


@pytest.mark.parametrize(
    ("disturb", "expected"),
    [
        (lambda kafka: None, "the topic has 4 partitions"),
        (lambda kafka: kafka.delay_answers(0.3), "the topic has 4 partitions"),
        (lambda kafka: kafka.set_topic_error(KafkaError.UNKNOWN_TOPIC_OR_PART), "the topic does not exist"),
        (lambda kafka: kafka.kill(), "Connection refused"),
        (lambda kafka: kafka.advertise(free_port()), "advertised.listeners"),
    ],
)
def test_check(kafka, tmp_path, capfd, disturb, expected):
    disturb(kafka)
    url = kafka.url().replace("//127.0.0.1", f"//127.0.0.1:{free_port()},localhost")
    assert main(["check", write_settings(tmp_path, url)]) == 0
    output, errors = capfd.readouterr()
    assert expected in output and "FAIL" not in errors


def test_server_that_closes_each_connection_suggests_a_login(tmp_path, capsys):
    class Closer(BaseRequestHandler):
        def handle(self):
            self.request.recv(4096)

    with TCPServer(("127.0.0.1", 0), Closer) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        url = f"kafka://127.0.0.1:{server.server_address[1]}/plant"
        assert main(["check", write_settings(tmp_path, url, "timeout = 2")]) == 0
        server.shutdown()
    assert "security.protocol" in capsys.readouterr().out


def test_library_logs_no_secret(kafka, monkeypatch, caplog, capfd):
    monkeypatch.setenv("KAFKA_SECRET", "zoe:secret")
    caplog.set_level(logging.INFO)
    options = {"debug": "all", "client.id": "a-{secret}", "sasl.password": "written:here"}
    with Plant(forward(kafka.url(), options=options, secret_variable="KAFKA_SECRET")) as plant:
        plant.send(b"1")
    output = caplog.text + "".join(capfd.readouterr())
    assert "client.id = a-" in output and "zoe:" not in output and "written:" not in output


@pytest.mark.parametrize(
    ("to", "options", "expected"),
    [
        *(
            (f"kafka://127.0.0.1{end}", {}, "one fixed Kafka topic")
            for end in ("", "/", "/a/b", "/{machine}")
        ),
        *((f"kafka://{hosts}/a", {}, "hosts and ports") for hosts in ("", "127.0.0.1:99999", "127.0.0.1,")),
        ("kafka://ann:zoe!@127.0.0.1/a", {}, "login and settings go in `options`"),
        (NOWHERE, {"acks": 1}, "cannot set 'acks'"),
        (NOWHERE, {"topic.request.required.acks": 0}, "cannot set"),
        (NOWHERE, {"enable.idempotence": False}, "cannot set"),
        (
            NOWHERE,
            {"bootstrap.servers": "a", "group.id": "b"},
            "'bootstrap.servers', 'group.id'.* go in `to`",
        ),
        (NOWHERE, {"sasl.username": "ann", "sasl.password": "zoe!"}, "a login needs .*SASL_SSL"),
        (NOWHERE, {"partitioner": "random"}, "cannot set"),
        (NOWHERE, {"transactional.id": "a"}, "cannot set"),
        (NOWHERE, {"delivery.report.only.error": True}, "cannot set"),
        (NOWHERE, {"sasl.pasword": "zoe!"}, "invalid option 'sasl.pasword': No such"),
        (NOWHERE, {"sasl.jaas.config": "zoe!"}, "invalid option.*Java"),
        (NOWHERE, {"compression.type": "zip"}, "invalid option.*zip"),
        (NOWHERE, {"message.max.bytes": "2000kB"}, "whole number"),
    ],
)
def test_invalid_settings(to, options, expected):
    with pytest.raises(ConfigError, match=expected) as caught, Plant(forward(to, options=options)):
        pass
    assert "zoe!" not in str(caught.value)


def test_missing_library_names_the_extra(monkeypatch):
    monkeypatch.setitem(sys.modules, "confluent_kafka", None)
    for name in ("kafka", "kafka_producer"):
        monkeypatch.delitem(sys.modules, f"broker.forwards.{name}", raising=False)
    with pytest.raises(ConfigError, match=r"\[kafka\]"), Plant(forward(NOWHERE)):
        pass


def test_backup_has_the_authority_and_names_the_files_that_it_lacks(tmp_path, capsys):
    trustme.CA().cert_pem.write_to_path(tmp_path / "kafka.pem")
    options = 'options = { security.protocol = "SSL", ssl.key.location = "client.key" }'
    settings = write_settings(tmp_path, NOWHERE, 'ca = "kafka.pem"', options)
    assert main(["backup", "-c", settings, str(tmp_path / "b.tgz")]) == 0
    assert "ssl.key.location" in "".join(capsys.readouterr())
    with tarfile.open(tmp_path / "b.tgz") as archive:
        assert "kafka.pem" in archive.getnames()
