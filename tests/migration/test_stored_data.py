"""The import of mosquitto.db, with files that a running mosquitto writes."""

import asyncio
import os
import random
import socket
import struct
import subprocess
import time

import pytest

from broker import Broker, Config, StoreError
from broker.config import Store
from broker.migration.database import parse_database
from broker.migration.store_rows import StoreRows
from broker.store.repair import verify
from broker.store.validation import find_row_problem
from tests.conformance import wire
from tests.end_to_end.process import daemon
from tests.migration.support import WAIT, connected, mosquitto, read_until, write_config
from tests.support.ports import free_port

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
    with connected(port, "plain", 4, DAY, **ANN) as client:
        client.subscribe("jobs/#", qos=2)
        client.subscribe("/leading/+", qos=0)
    with connected(port, "küche", expiry=DAY) as client:
        client.subscribe("jobs/+", qos=1, no_local=True, retain_as_published=True, subscription_identifier=7)
    with connected(port, "anonymous", expiry=DAY) as client:
        client.subscribe("end", qos=1)
    with connected(port, "busy", expiry=DAY) as busy, connected(port, "sender", expiry=DAY, **ANN) as sender:
        busy.subscribe("work/#", qos=2)
        sender.publish("work/unacknowledged", "x", 1)
        for name in ("released", "unconfirmed"):
            sender.publish(f"work/{name}", "2", 2)
        _, released, _ = (busy.expect("PUBLISH") for _ in range(3))
        busy.send(wire.pubrec(released.packet_id))
        busy.expect("PUBREL")
        sender.send(wire.publish("jobs/held", b"h", qos=2, packet_id=9))
        sender.expect("PUBREC")
    with connected(port, "publisher") as publisher:
        publisher.publish("jobs/1", "first", 1, retain=True, **PROPERTIES)
        publisher.publish("jobs/2", "", 1, message_expiry_interval=DAY)
        publisher.publish("state/ü", bytes(range(256)), 1, retain=True, message_expiry_interval=DAY)
        publisher.publish("/", "slash", 1, retain=True)


def summarize(packet):
    """Leave out what the brokers may choose differently."""
    if packet.type != wire.PUBLISH:
        return packet.name, packet.packet_id, packet.reason_code
    properties = dict(packet.properties)
    if "message_expiry_interval" in properties:
        assert DAY - 3600 < properties.pop("message_expiry_interval") <= DAY
        properties["expires"] = True
    packet_id = packet.packet_id if packet.dup else None
    return packet.topic_name, packet.payload, packet.qos, packet.retain, packet_id, properties


def observe(port):
    """Return what each client sees when it comes back."""
    seen = {}
    with connected(port, "sender", expiry=DAY, **ANN) as sender:
        sender.release(9)
        sender.publish("/leading/x", "x", 1)
        for topic_name in ("jobs/end", "work/end", "end"):
            sender.publish(topic_name, "x", 1)
    clients = [
        ("plain", 4, ANN, "jobs/end"),
        ("küche", 5, {}, "jobs/end"),
        ("anonymous", 5, {}, "end"),
        ("busy", 5, {}, "work/end"),
    ]
    for client_id, version, login, last_topic in clients:
        with connected(port, client_id, version, DAY, **login) as client:
            assert client.connack.session_present
            seen[client_id] = list(map(summarize, read_until(client, last_topic)))
            if client_id == "plain":
                with connected(port) as publisher:
                    publisher.publish("/leading/live", "x", 1)
                client.expect("PUBLISH", qos=0)
    with connected(port, "reader") as reader:
        reader.subscribe("#", qos=1)
        seen["retained"] = sorted(summarize(reader.recv()) for _ in range(3))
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
    with connected(port) as client:
        client.publish("/", "newer", 1, retain=True)
    first.run(first.broker.stop())
    start_once(tmp_path)
    assert "not imported" not in caplog.text

    os.utime(source, (1, 1))
    site.serve(config)
    assert "has changed but is not imported again" in caplog.text
    with connected(port) as client:
        client.subscribe("/", qos=1)
        client.expect("PUBLISH", payload="newer")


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
    with mosquitto(remote_folder), connected(remote_port, "watcher", expiry=DAY) as watcher:
        watcher.subscribe("plant/#", qos=1)
    bridge = ["connection up", f"address 127.0.0.1:{remote_port}", "topic # out 1 up/ plant/", local_id]
    port = configure(tmp_path, *bridge, "notifications false")
    with mosquitto(tmp_path), connected(port) as publisher:
        for number in range(300):
            publisher.publish(f"up/{number}", "x", 1)
    with mosquitto(remote_folder), connected(remote_port, "watcher", expiry=DAY) as watcher:
        site.serve(convert("m.conf")[0])
        for number in range(300):
            watcher.ack(watcher.expect("PUBLISH", topic_name=f"plant/{number}", timeout=WAIT))
    assert "session: 0" in str(verify(str(tmp_path / "pybroker.db")).facts)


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
        (lambda data: data[:-3], "the file ends inside the record"),
        (lambda data: data + bytes(4096), "unexpected record type 0"),
        (lambda data: data[:-8] + b"\xff" * 8, "refers to a missing message"),
        (lambda data: data.replace(b"jobs/1", b"jobs/#"), "wildcard"),
    ],
)
def test_unusable_file_imports_nothing(saved, tmp_path, change, error):
    (tmp_path / "mosquitto.db").write_bytes(change(saved))
    with pytest.raises(StoreError, match=f"mosquitto.db .*{error}.*nothing was imported"):
        start_once(tmp_path)
    assert sorted(each.name for each in tmp_path.iterdir()) == ["mosquitto.db", "pybroker.db-lock"]


def test_failed_write_leaves_no_store(saved, tmp_path, monkeypatch):
    def fail(descriptor):
        raise OSError(28, "No space left on device")

    (tmp_path / "mosquitto.db").write_bytes(saved)
    with monkeypatch.context() as patch, pytest.raises(StoreError, match="No space"):
        patch.setattr("broker.system.sync_file", fail)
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
