"""No acknowledged QoS 1 message is lost when the link is cut or the broker is killed."""

import random

import pytest

from broker import Config, QuotaExceeded
from broker.cli.main import main
from broker.config import Limits, Store
from broker.errors import StoreError
from broker.store.budget import DiskSpace
from broker.store.sqlite import SqliteStore
from tests.bridge.conftest import topic
from tests.support.paho import session
from tests.support.process import FREE, daemon
from tests.support.waiting import wait_until

CONFIG = """
[[bridges]]
name = "up"
address = "127.0.0.1:{port}"
version = "{version}"
retry_delay = "20ms"
maximum_retry_delay = "50ms"
topics = [{{filter = "up"}}, {{filter = "down", direction = "in"}}]
"""
BURST = 150


def first_copies(client, last):
    """Return the numbers received up to *last*, in order and without duplicates."""
    numbers = {}
    while last not in numbers:
        numbers[int(client.payloads(1)[0])] = None
    return list(numbers)


@pytest.mark.parametrize("version", ["3.1.1", "5"])
@pytest.mark.parametrize("kills", [2, pytest.param(12, marks=pytest.mark.full)])
def test_link_cuts_and_kills(site, tmp_path, version, kills):
    port = site.mosquitto()
    relay = site.relay(port)
    (tmp_path / "broker.toml").write_text(CONFIG.format(port=relay.port, version=version))
    flags = (*FREE, "-c", str(tmp_path / "broker.toml"), "--set", f"store.path={tmp_path}/broker.db")
    remote = site.client(port, "up")
    persistent = {"client_id": "reader", "clean_start": False, "properties": session(3600)}
    shuffle = random.Random(1).sample
    count = 0
    for _ in range(kills):
        with daemon(*flags) as edge:  # ends with SIGKILL
            edge_port = edge.port()
            if not count:
                site.client(edge_port, "down", **persistent).close()
            local = site.client(edge_port)
            for lost in shuffle([(), ("acks",), ("answers",)], 3):
                subscriptions = site.log.read_text().count("1 down")
                relay.cut()
                site.wait_for_log("1 down", subscriptions + 1)
                relay.muted.update(lost)
                numbers = range(count, count + BURST)
                ends = ((local, "up"), (remote, "down"))
                sent = [end.client.publish(name, number, 1) for number in numbers for end, name in ends]
                wait_until(lambda sent=sent: all(each.is_published() for each in sent))
                count += BURST
    relay.cut()
    with daemon(*flags) as edge:
        reader = site.client(edge.port(), **persistent)
        assert first_copies(remote, count - 1) == list(range(count))
        assert first_copies(reader, count - 1) == list(range(count))
    assert main(["store", "verify", str(tmp_path / "broker.db")]) == 0


def test_backlog_survives_a_start_without_the_bridge(site, tmp_path):
    port = site.mosquitto()
    relay = site.relay(port)
    relay.muted.add("acks")
    remote = site.client(port, "t")
    store = tmp_path / "broker.db"
    edge = site.bridged(relay.port, topic("t"), store=store)
    for number in range(BURST):  # more than a stream would keep
        edge.publish("t", str(number), qos=1)
    edge.close()
    site.serve(Config(listen=(), store=Store(path=store))).close()
    edge = site.bridged(port, topic("t"), store=store)
    assert first_copies(remote, BURST - 1) == list(range(BURST))
    wait_until(lambda: site.client(edge.port(), "$SYS/broker/bridges/up/queued").payloads(1) == [b"0"])
    edge.close()
    site.bridged(port, topic("t"), store=store).publish("t", "no repeats", qos=1)
    assert remote.payloads(1) == [b"no repeats"]


def test_nothing_is_acknowledged_while_the_disk_is_full(site, tmp_path, monkeypatch, caplog):
    def fail(store, batch):
        raise StoreError("disk full", full=True)

    port = site.mosquitto()
    refusing = {"limits": Limits(queue_full="refuse")}
    edge = site.bridged(port, topic("up"), topic("down", "in"), store=tmp_path / "broker.db", config=refusing)
    local, remote = site.client(edge.port()), site.client(port, "up")
    local.publish("up", "before", 1)
    assert remote.payloads(1) == [b"before"]
    persistent = {"client_id": "reader", "clean_start": False, "properties": session(3600)}
    site.client(edge.port(), "down", **persistent).close()
    with monkeypatch.context() as patch:
        patch.setattr(SqliteStore, "write", fail)
        for number in range(20):
            remote.publish("down", str(number), 1)
        wait_until(lambda: "cannot take incoming messages" in caplog.text)
        assert local.publish("up", "refused", 1) == 0x97
    wait_until(lambda: local.publish("up", "after", 1) == 0)
    assert remote.payloads(1) == [b"after"]
    assert first_copies(site.client(edge.port(), **persistent), 19) == list(range(20))
    edge.log.lines[:] = [line for line in edge.log.lines if "disk full" not in line]


def test_only_a_bridge_that_keeps_up_may_use_the_last_of_the_disk(site, tmp_path):
    port = site.mosquitto()
    relay = site.relay(port)
    remote = site.client(port, "up")
    running = site.bridged(relay.port, topic("up"), store=str(tmp_path / "db"))
    running.publish("up", b"1", qos=1)
    assert remote.payloads(1) == [b"1"]
    disk = running.broker._core.shortage.disk = DiskSpace()
    disk.used_bytes = 99 << 20
    disk.free_bytes = 1 << 20
    running.publish("up", b"2", qos=1)
    assert remote.payloads(1) == [b"2"]
    site.thread.run(relay.close(), 30)

    def is_refused():
        try:
            running.publish("up", b"3", qos=1)
        except QuotaExceeded:
            return True
        return False

    wait_until(is_refused)
    disk.free_bytes = 1 << 30
    assert not is_refused()
