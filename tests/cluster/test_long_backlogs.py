"""Offline backlogs that do not fit a node's memory continue in NATS."""

import asyncio
import time

import pytest

from tests.cluster.backlogs import SMALL, metric, payload_of, publish, receive_until, spilled_pages
from tests.cluster.commands import leave_subscribed, run
from tests.cluster.sessions import expect_only, resume
from tests.conformance import wire
from tests.support.effort import case
from tests.support.nats import WAIT_SECONDS
from tests.support.waiting import wait_until


@pytest.mark.parametrize("qos", [1, case(2, quick=False)])
def test_backlog_of_twice_the_memory_moves_drains_and_is_deleted(cluster, qos):
    first, second = (cluster.node(SMALL | {"capacity.maximum_bytes": "8MiB"}) for _ in range(2))
    idle_bytes = metric(second, "memory_used_bytes")
    leave_subscribed(first, "device", "t", qos=qos)
    publish(first, range(64), qos=qos)
    first.stop()
    publish(second, range(64, 128), qos=qos)
    wait_until(lambda: metric(second, "backlogs_bytes") > 16 << 20, "the adoption")
    assert metric(second, "memory_used_bytes") < 6 << 20

    client = resume(second)
    assert receive_until(client, 63) == list(range(64))
    publish(second, range(128, 130))  # QoS 2 is refused while so little memory is free
    assert receive_until(client, 129) == list(range(64, 130))
    expect_only(client, second.connect("publisher"))
    wait_until(lambda: not spilled_pages(cluster), "the pages to be purged")
    wait_until(lambda: metric(second, "memory_used_bytes") < idle_bytes + 100_000, "the memory to be free")


@pytest.mark.parametrize("end", ["clean start", "expiry"])
def test_spill_ends_with_its_session_or_its_messages(cluster, end):
    node = cluster.node(SMALL | {"capacity.sweep_interval": 0.1})
    leave_subscribed(node, "device", "t")
    publish(node, range(32), message_expiry_interval=2 if end == "expiry" else 3600)
    if end == "clean start":
        wait_until(lambda: spilled_pages(cluster), "pages")
        node.connect("device")
    else:
        wait_until(lambda: metric(node, 'messages_dropped_total{reason="expired"}') == 32, "the expiry")
    wait_until(lambda: not spilled_pages(cluster) and not metric(node, "backlogs_bytes"), "the end")


@pytest.mark.parametrize(("policy", "kept"), [("drop_newest", range(39)), ("drop_oldest", range(41, 80))])
def test_limit_of_a_backlog_counts_its_spill(cluster, policy, kept):
    node = cluster.node(SMALL | {"limits.maximum_queued_bytes": 8_000_000, "limits.queue_full": policy})
    leave_subscribed(node, "device", "t")
    publisher = publish(node, range(80), [200_000])
    wait_until(lambda: metric(node, 'messages_dropped_total{reason="queue_full"}') == 41, "the drops")
    expect_only(resume(node), publisher, *(payload_of(number, [200_000]) for number in kept))


@pytest.mark.parametrize("count", [3, 6, 9, 12])
def test_large_message_after_small_ones_is_kept(cluster, count):
    node = cluster.node(SMALL)
    leave_subscribed(node, "device", "t")
    sizes = [100_000] * count + [1_000_000, 10]
    publish(node, range(len(sizes)), sizes)
    assert receive_until(resume(node), count + 1, sizes) == list(range(len(sizes)))


def fill_with_small_backlogs(node, devices, count):
    """Queue *count* messages of a kilobyte for each offline device, and return the publisher."""
    for device in devices:
        leave_subscribed(node, device, device)
    publisher = node.connect("publisher")
    for number in range(count):
        for device in devices:
            publisher.send(wire.publish(device, payload_of(number, [1000]), qos=1, packet_id=int(device) + 1))
        for _ in devices:
            publisher.expect("PUBACK", reason_code=0, timeout=WAIT_SECONDS)
    return publisher


@pytest.mark.parametrize("moves", [False, True])
def test_small_backlogs_continue_in_nats_when_together_they_fill_the_memory(cluster, moves):
    node = cluster.node(SMALL)
    devices = [str(number) for number in range(150)]
    leave_subscribed(node, "device", "t")
    fill_with_small_backlogs(node, devices, 30)
    wait_until(lambda: metric(node, "memory_used_bytes") < 3 << 20, "room to receive a large packet")
    publish(node, range(2), [1_000_000, 10])
    wait_until(lambda: metric(node, "memory_used_bytes") < 3 << 20, "the spills to be stored")
    if moves:
        node.stop()
        node = cluster.node(SMALL)
    assert receive_until(resume(node), 1, [1_000_000, 10]) == [0, 1]
    for device in devices:
        assert receive_until(resume(node, device), 29, [1000]) == list(range(30))
    wait_until(lambda: not spilled_pages(cluster), "the pages to be purged")


@pytest.mark.parametrize(("count", "size"), [(4, 100_000), (300, 200)], ids=["large", "burst"])
def test_fan_out_to_spills_reaches_every_session(cluster, count, size):
    node = cluster.node(SMALL)
    idle = [f"idle-{number}" for number in range(40)]
    for device in idle:
        leave_subscribed(node, device, "t")
    publisher = fill_with_small_backlogs(node, [str(number) for number in range(150)], 20)
    client = node.connect("live")
    client.subscribe("t", qos=1)
    for number in range(count):
        publisher.send(wire.publish("t", payload_of(number, [size]), qos=1, packet_id=number + 1))
    assert receive_until(client, count - 1, [size]) == list(range(count))
    assert metric(node, "memory_used_bytes") < 3.5 * (1 << 20)
    assert metric(node, 'messages_dropped_total{reason="memory"}') == 0
    for device in idle:
        assert receive_until(resume(node, device), count - 1, [size]) == list(range(count))


def test_spilled_messages_expire_once_there_is_memory_to_read_them(cluster):
    node = cluster.node(SMALL | {"capacity.sweep_interval": 0.1})
    devices = [str(number) for number in range(150)]
    leave_subscribed(node, "device", "t")
    fill_with_small_backlogs(node, devices, 20)
    publish(node, range(3), [50_000], message_expiry_interval=1)
    for device in devices:
        node.connect(device).disconnect()
    wait_until(lambda: metric(node, 'messages_dropped_total{reason="expired"}') == 3, "the expiry")


def test_full_spill_drops_its_oldest_messages_while_memory_is_short(cluster):
    node = cluster.node(SMALL | {"limits.maximum_queued_messages": 25, "limits.queue_full": "drop_oldest"})
    leave_subscribed(node, "device", "t")
    fill_with_small_backlogs(node, [str(number) for number in range(150)], 20)
    publish(node, range(60), [2000])
    wait_until(lambda: metric(node, 'messages_dropped_total{reason="queue_full"}') == 35, "the drops")
    assert receive_until(resume(node), 59, [2000]) == list(range(35, 60))


def test_publishers_wait_while_the_record_of_a_spilling_session_is_slow(cluster, monkeypatch):
    node = cluster.node(SMALL)
    leave_subscribed(node, "device", "t")
    records = node.broker._core.cluster.records
    put = records.put

    async def slow_put(kind, name, *args):
        await asyncio.sleep(0.2 if name == "device" else 0)
        return await put(kind, name, *args)

    monkeypatch.setattr(records, "put", slow_put)
    publish(node, range(12), [600_000])
    monkeypatch.undo()
    assert receive_until(resume(node), 11, [600_000]) == list(range(12))


def test_missing_page_costs_only_its_own_messages_and_is_reported(cluster, caplog):
    node = cluster.node(SMALL)
    leave_subscribed(node, "device", "t")
    publish(node, range(12), [600_000])
    node.stop()
    pages = cluster.server.api("STREAM.INFO.MQ_STATE", subjects_filter="mq.s.spill.*.*.4")["state"][
        "subjects"
    ]
    assert cluster.server.api("STREAM.PURGE.MQ_STATE", filter=next(iter(pages)))["purged"] == 1
    node = cluster.node(SMALL)
    assert len(receive_until(resume(node), 11, [600_000])) == 11
    wait_until(lambda: "has lost 1 queued messages" in node.get("/api/v1/status")[1], "the problem")
    wait_until(lambda: "session 'device' has lost 1 queued messages" in caplog.text)


@pytest.mark.full
def test_kills_while_a_backlog_grows_and_drains_lose_nothing(each_cluster):
    source, *nodes = each_cluster.start_daemons(4, SMALL | {"capacity.maximum_bytes": "16MiB"})
    leave_subscribed(nodes[0], "device", "t")
    publish(source, range(300))
    nodes[0].kill()
    publish(source, range(300, 320))
    numbers = []
    for node, last in zip([*nodes[1:], source], [100, 200, 319], strict=True):
        numbers += receive_until(resume(node), last)
        if node is not source:
            node.kill()
    assert list(dict.fromkeys(numbers)) == list(range(320))


@pytest.mark.full
def test_spill_is_in_a_backup_of_the_running_cluster(cluster, make_cluster, tmp_path):
    node = cluster.node(SMALL, lease=3)
    leave_subscribed(node, "device", "t")
    publish(node, range(64))
    run(cluster, "backup", tmp_path / "backup")
    target = make_cluster()
    run(target, "restore", tmp_path / "backup")
    assert receive_until(resume(target.node(SMALL)), 63) == list(range(64))
    wait_until(lambda: not spilled_pages(target), "the pages to be purged")


@pytest.mark.full
def test_default_backlog_holds_a_gibibyte_in_little_memory(cluster):
    node = cluster.daemon({"http.listen": "127.0.0.1:0"})
    leave_subscribed(node, "device", "t")
    publish(node, range(5400), [200_000])
    dropped = int(metric(node, 'messages_dropped_total{reason="queue_full"}'))
    assert 0 < dropped < 100
    time.sleep(2)  # for a checkpoint
    assert metric(node, "memory_used_bytes") < 100 << 20
    assert receive_until(resume(node), 5399 - dropped, [200_000]) == list(range(5400 - dropped))
