"""The import of mosquitto.db, with files that a running mosquitto writes."""

import asyncio
import os
import random
import re
import socket
import struct
import subprocess
import time

import pytest

from broker import Broker, Config, StoreError
from broker.config import Store
from broker.operations.mosquitto.database import parse_database
from broker.operations.mosquitto.store_rows import StoreRows
from broker.packet.enums import Version
from broker.packet.packets import Puback, Pubcomp, Publish, Pubrec, Pubrel
from broker.store.repair import verify
from broker.store.validation import find_row_problem
from tests.operations.mosquitto.support import Wire, mosquitto, write_config
from tests.support.ports import free_port
from tests.support.process import daemon

DAY = 86400
PROPERTIES = {
    "content_type": "text/plain",
    "response_topic": "reply",
    "correlation_data": b"\0\xff",
    "user_property": [("a", "1"), ("a", "2")],
}
ANN = {"user_name": "ann", "password": b"right"}


def configure(folder, *lines):
    port = free_port()
    subprocess.run(["mosquitto_passwd", "-b", "-c", folder / "passwd", "ann", "right"], check=True)
    common = ["persistence true", f"persistence_location {folder}/", "password_file passwd"]
    write_config(folder, *common, f"listener {port} 127.0.0.1", "allow_anonymous true", *lines)
    return port


def fill(port):
    with Wire(port, "plain", Version.MQTT_3_1_1, DAY, **ANN) as client:
        client.subscribe("jobs/#", 2)
        client.subscribe("/leading/+", 0)
    with Wire(port, "küche", expiry=DAY) as client:
        client.subscribe("jobs/+", 1, {"subscription_identifier": 7}, no_local=True, retain_as_published=True)
    with Wire(port, "anonymous", expiry=DAY) as client:
        client.subscribe("end")
    with Wire(port, "busy", expiry=DAY) as busy, Wire(port, "sender", expiry=DAY, **ANN) as sender:
        busy.subscribe("work/#", 2)
        sender.publish("work/unacknowledged")
        for number, name in enumerate(("released", "unconfirmed"), 2):
            sender.ask(Publish(f"work/{name}", b"2", 2, packet_id=number))
            sender.ask(Pubrel(number))
        _, released, _ = busy.read(), busy.read(), busy.read()
        assert isinstance(busy.ask(Pubrec(released.packet_id)), Pubrel)
        sender.ask(Publish("jobs/held", b"h", 2, packet_id=9))
    with Wire(port, "publisher") as publisher:
        publisher.publish("jobs/1", b"first", retain=True, **PROPERTIES)
        publisher.publish("jobs/2", b"", message_expiry_interval=DAY)
        publisher.publish("state/ü", bytes(range(256)), retain=True, message_expiry_interval=DAY)
        publisher.publish("/", b"slash", retain=True)


def summarize(packet):
    """Leave out what the brokers may choose differently."""
    if not isinstance(packet, Publish):
        return packet
    properties = dict(packet.properties)
    if "message_expiry_interval" in properties:
        assert DAY - 3600 < properties.pop("message_expiry_interval") <= DAY
        properties["expires"] = True
    packet_id = packet.packet_id if packet.dup else None
    return packet.topic_name, packet.payload, packet.qos, packet.retain, packet_id, properties


def observe(port):
    """Return what each client sees when it comes back."""
    seen = {}
    with Wire(port, "sender", expiry=DAY, **ANN) as sender:
        sender.send(Pubrel(9))
        while sender.read() != Pubcomp(9):  # mosquitto repeats its PUBREC
            pass
        sender.publish("/leading/x")
        for topic_name in ("jobs/end", "work/end", "end"):
            sender.publish(topic_name)
    clients = [
        ("plain", Version.MQTT_3_1_1, ANN, "jobs/end"),
        ("küche", Version.MQTT_5, {}, "jobs/end"),
        ("anonymous", Version.MQTT_5, {}, "end"),
        ("busy", Version.MQTT_5, {}, "work/end"),
    ]
    for client_id, version, login, last_topic in clients:
        with Wire(port, client_id, version, DAY, **login) as client:
            assert client.connack.session_present
            seen[client_id] = list(map(summarize, client.read_until(last_topic)))
            if client_id == "plain":
                with Wire(port) as publisher:
                    publisher.publish("/leading/live")
                assert client.read().qos == 0
    with Wire(port, "reader") as reader:
        reader.subscribe("#")
        seen["retained"] = sorted(summarize(reader.read()) for _ in range(3))
        reader.ping()
    return seen


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    """The bytes of a database with every kind of record."""
    folder = tmp_path_factory.mktemp("mosquitto")
    port = configure(folder)
    with mosquitto(folder):
        fill(port)
    return (folder / "mosquitto.db").read_bytes()


def chunks_of(data):
    offset = 23
    while offset < len(data):
        kind, length = struct.unpack_from(">II", data, offset)
        yield kind, data[offset + 8 : offset + 8 + length]
        offset += 8 + length


def start_once(folder):
    async def start():
        store = Store(path=str(folder / "pybroker.db"), import_from=str(folder / "mosquitto.db"))
        async with Broker(Config(store=store, listen=("memory:",))):
            pass

    asyncio.run(start())


def test_clients_find_what_they_would_in_mosquitto(saved, convert, tmp_path):
    source = tmp_path / "mosquitto.db"
    source.write_bytes(saved)
    port = configure(tmp_path)
    with mosquitto(tmp_path):
        expected = observe(port)
    assert [each[0] for each in expected["küche"]] == ["jobs/1", "jobs/2", "jobs/held"]
    assert len(expected["busy"]) == 3
    source.write_bytes(saved)

    convert("m.conf")
    store = str(tmp_path / "pybroker.db")
    summary = "retained messages: 3, sessions: 5, subscriptions: 5, queued messages: 7"
    with daemon("check", str(tmp_path / "broker.toml"), PYBROKER_STORE_PATH=store) as check:
        assert summary in check.end()[1]
    assert not (tmp_path / "pybroker.db").exists()
    with daemon("-c", str(tmp_path / "broker.toml"), PYBROKER_STORE_PATH=store) as run:
        run.until(run.err, summary)
        assert run.port() == port
        assert observe(port) == expected
    assert source.read_bytes() == saved
    assert verify(str(tmp_path / "pybroker.db")).problems == []


def test_import_happens_once(saved, site, convert, tmp_path, caplog):
    source = tmp_path / "mosquitto.db"
    source.write_bytes(saved)
    port = configure(tmp_path)
    config, _ = convert("m.conf")
    first = site.serve(config)
    with Wire(port) as client:
        client.publish("/", b"newer", retain=True)
    first.run(first.broker.stop())
    start_once(tmp_path)
    assert "not imported" not in caplog.text

    os.utime(source, (1, 1))
    site.serve(config)
    assert "has changed but is not imported again" in caplog.text
    with Wire(port) as client:
        client.subscribe("/")
        assert client.read().payload == b"newer"


def test_existing_store_is_kept(saved, tmp_path, caplog):
    start_once(tmp_path)
    assert "mosquitto.db does not exist" in caplog.text
    (tmp_path / "mosquitto.db").write_bytes(saved)
    start_once(tmp_path)
    assert "mosquitto.db is not imported, because the store" in caplog.text


@pytest.mark.parametrize("has_saved", [True, False])
def test_nothing_is_imported_while_mosquitto_has_the_port(saved, convert, tmp_path, has_saved):
    if has_saved:
        (tmp_path / "mosquitto.db").write_bytes(saved)
    port = configure(tmp_path)
    convert("m.conf")
    store = tmp_path / "pybroker.db"
    with (
        socket.create_server(("127.0.0.1", port)),
        daemon("-c", str(tmp_path / "broker.toml"), PYBROKER_STORE_PATH=str(store)) as run,
    ):
        status, _, errors = run.end()
    assert status == 1 and "stop mosquitto first" in errors
    assert not store.exists()


@pytest.mark.parametrize("local_id", ["remote_clientid edge", "", "local_clientid inside"])
def test_bridge_keeps_its_backlog(site, convert, tmp_path, local_id):
    remote_folder = tmp_path / "remote"
    remote_folder.mkdir()
    remote_port = configure(remote_folder)
    with mosquitto(remote_folder), Wire(remote_port, "watcher", expiry=DAY) as watcher:
        watcher.subscribe("plant/#")
    bridge = ["connection up", f"address 127.0.0.1:{remote_port}", "topic # out 1 up/ plant/", local_id]
    port = configure(tmp_path, *bridge, "notifications false")
    with mosquitto(tmp_path), Wire(port) as publisher:
        for number in range(300):
            publisher.publish(f"up/{number}")
    with mosquitto(remote_folder), Wire(remote_port, "watcher", expiry=DAY) as watcher:
        site.serve(convert("m.conf")[0])
        for number in range(300):
            message = watcher.read()
            assert message.topic_name == f"plant/{number}"
            watcher.send(Puback(message.packet_id))
    assert "session: 0" in str(verify(str(tmp_path / "pybroker.db")).facts)


def test_bridge_does_not_send_back_a_retained_message_that_it_had_received(site, convert, tmp_path):
    remote_folder = tmp_path / "remote"
    remote_folder.mkdir()
    remote_port = configure(remote_folder)
    bridge = ["connection up", f"address 127.0.0.1:{remote_port}", "topic s/# both 0", "notifications false"]
    port = configure(tmp_path, *bridge)
    with mosquitto(remote_folder), Wire(remote_port) as remote:
        remote.publish("s/door", b"closed", retain=True)
        with mosquitto(tmp_path), Wire(port) as local:
            local.subscribe("s/door", 0)
            assert local.read().payload == b"closed"
        remote.publish("s/door", b"open", retain=True)
        site.serve(convert("m.conf")[0])
        with Wire(port) as local:
            local.subscribe("s/door", 0)
            assert b"open" in (local.read().payload for _ in range(2))


def test_expired_data_is_left_out(saved):
    counts = StoreRows(parse_database(saved), Config(), time.time() + 2 * DAY).counts
    assert (counts["retained messages"], counts["sessions"], counts["queued messages"]) == (2, 1, 1)


def test_session_without_any_expiry_is_kept(saved):
    database = parse_database(saved)
    database.sessions["plain"].expiry_interval = database.sessions["plain"].expires_at = 0
    assert StoreRows(database, Config(), time.time()).counts["sessions"] == 5


@pytest.mark.parametrize(("version", "client_size"), [(5, 16), (6, 20)])
def test_layouts_of_mosquitto_1_6_and_of_32_bit_x86(saved, version, client_size):
    data = saved[:19] + version.to_bytes(4)
    for kind, chunk in chunks_of(saved):
        if kind == 6:
            end = 24 + int.from_bytes(chunk[14:16]) if version == 5 else None
            chunk = chunk[:client_size] + chunk[24:end]
        data += struct.pack(">II", kind, len(chunk)) + chunk
    counts = [StoreRows(parse_database(each), Config(), time.time()).counts for each in (data, saved)]
    assert counts[0] == counts[1]


@pytest.mark.parametrize(
    ("change", "error"),
    [
        (lambda data: b"", "is empty"),
        (lambda data: b"SQLite format 3\0" + data, "is not a mosquitto database"),
        (lambda data: data[:22] + b"\7" + data[23:], "is in format 7"),
        (lambda data: data[:22] + b"\4" + data[23:], "start and stop mosquitto 2 once"),
        (lambda data: data[:23], "is damaged at byte 23"),
        (lambda data: data[:40] + b"\4" + data[41:], "unknown layout"),  # message IDs of 4 bytes
        (lambda data: data[:-3], "the file ends inside the record"),
        (lambda data: data + bytes(4096), "unexpected record type 0"),
    ],
)
def test_unusable_file_imports_nothing(saved, tmp_path, change, error):
    (tmp_path / "mosquitto.db").write_bytes(change(saved))
    with pytest.raises(StoreError, match=f"mosquitto.db .*{error}.*nothing was imported"):
        start_once(tmp_path)
    assert sorted(each.name for each in tmp_path.iterdir()) == ["mosquitto.db", "pybroker.db-lock"]


@pytest.mark.parametrize(
    ("change", "warning", "retained"),
    [
        (lambda data: data[:-8] + b"\xff" * 8, "a retained message at .* missing message", 2),
        (lambda data: data.replace(b"jobs/1", b"jobs/#"), "the message on .jobs/#. .*wildcard", 2),
        (lambda data: data.replace(b"jobs/+", b"jobs+/"), "the subscription to .jobs", 3),
        (lambda data: data.replace(b"plain", b"pl\xffin"), "the session .pl", 3),
    ],
)
def test_odd_record_is_named_and_left_out(saved, tmp_path, caplog, change, warning, retained):
    caplog.set_level("INFO")
    (tmp_path / "mosquitto.db").write_bytes(change(saved))
    start_once(tmp_path)
    assert re.search(f"leaving out {warning}", caplog.text)
    assert re.search(f"retained messages: {retained}, .*invalid records left out", caplog.text)
    assert verify(str(tmp_path / "pybroker.db")).problems == []


@pytest.mark.parametrize("odd", [b"\x08\0\5repl#", b"\x08\0\0\x18\0\0\0\1", b"\1\2" * 4])
def test_message_loses_only_its_odd_properties(saved, odd):
    database = parse_database(saved.replace(b"\x08\0\5reply", odd))
    others = {name: value for name, value in PROPERTIES.items() if name != "response_topic"}
    assert database.retained["jobs/1"].properties == others
    assert "a property of the message on" in database.omissions[0] and "jobs/1" in database.omissions[0]


def test_failed_write_leaves_no_store(saved, tmp_path, monkeypatch):
    def fail(descriptor):
        raise OSError(28, "No space left on device")

    (tmp_path / "mosquitto.db").write_bytes(saved)
    with monkeypatch.context() as patch, pytest.raises(StoreError, match="No space"):
        patch.setattr("broker.runtime.system.sync_file", fail)
        start_once(tmp_path)
    assert sorted(each.name for each in tmp_path.iterdir()) == ["mosquitto.db", "pybroker.db-lock"]


@pytest.mark.parametrize("rounds", [2000, pytest.param(40_000, marks=pytest.mark.full)])
def test_mutated_file_is_refused_or_gives_valid_rows(saved, rounds):
    generator = random.Random(rounds)
    accepted = 0
    for _ in range(rounds):
        data = bytearray(saved)
        for _ in range(generator.choice((1, 1, 2, 5))):
            at = generator.randrange(len(data))
            size = generator.choice((1, 1, 1, 2, 4, 8))
            other = generator.randrange(len(saved))
            choices = (
                generator.randbytes(size),
                bytes(size),
                b"\xff" * size,
                b"",
                saved[other : other + size],
            )
            data[at : at + size] = generator.choice(choices)
        try:
            database = parse_database(bytes(data))
        except ValueError:
            continue
        accepted += 1
        for table, rows in StoreRows(database, Config(), time.time()).tables.items():
            assert not any(find_row_problem(table, *row) for row in rows)
    assert 0 < accepted < rounds
