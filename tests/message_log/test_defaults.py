"""With only a path, the log has every acknowledged message, and never stops a site for good."""

import asyncio
import errno
import json
from contextlib import asynccontextmanager

import pytest

from broker import HookBase, MessageLog, Version
from broker.config import Capacity
from broker.message_log import recorder
from broker.packet.packets import Puback, Publish, Pubrec, Will
from broker.store import stall
from tests.message_log.files import read_log, trouble
from tests.support.peer import Peer, memory_broker, run_async, settle
from tests.support.waiting import until


class Inspector(HookBase):
    def on_publish(self, client, message):
        return message


@asynccontextmanager
async def site(path, *hooks, version=Version.MQTT_5, store=None, **settings):
    """Yield a broker, its log, the log's disk and a publisher. An offline session gets the messages too."""
    disk = trouble()
    log = MessageLog(path, disk=disk, **settings)
    async with memory_broker(hooks=[*hooks, log], store=store) as broker:
        away = Peer(broker)
        await away.connect("away", clean_start=False, properties={"session_expiry_interval": 60})
        await away.subscribe("t/#", qos=1)
        away.drop()
        await settle(broker, "away")
        peer = Peer(broker, version)
        await peer.connect("device")
        try:
            yield broker, log, disk, peer
        finally:
            disk.write_error = 0
            disk.held.set()


def logged(path):
    return [line.get("t", line.get("gap")) for line in read_log(path, "messages")]


@pytest.mark.parametrize("version", [Version.MQTT_3_1_1, Version.MQTT_5])
@pytest.mark.parametrize("hooks", [(), (Inspector(),)], ids=["plain", "publish hook"])
@pytest.mark.parametrize("has_store", [False, True])
@pytest.mark.parametrize(
    ("qos", "topics", "fsync"), [(1, 1, {}), (1, 7, {}), (2, 1, {}), (1, 7, {"fsync": "ack"})]
)
@run_async
async def test_a_burst_is_slowed_and_acknowledged_after_its_sync(
    tmp_path, version, hooks, has_store, qos, topics, fsync
):
    store = tmp_path / "broker.db" if has_store else None
    path = tmp_path / "log"
    names = [f"t/{n % topics}" for n in range(200)]
    async with site(path, *hooks, version=version, store=store, maximum_records=10, **fsync) as (
        _,
        log,
        disk,
        peer,
    ):
        disk.held.clear()
        for first in range(0, 200, 20):
            peer.send(*[Publish(names[n], b"x", qos, packet_id=n + 1) for n in range(first, first + 20)])
            await asyncio.sleep(0.001)
        assert log.sys_values()["log/messages/queued"] < 100
        assert log.synced[1] == -1
        disk.held.set()
        for n in range(200):
            answer = await peer.expect(Puback if qos == 1 else Pubrec)
            assert (answer.packet_id, answer.reason_code) == (n + 1, 0)
            assert log.synced[1] >= n
    assert logged(path) == names


@run_async
async def test_pipelined_messages_are_logged_in_runs_and_wait_for_the_sync(tmp_path):
    runs = []

    class Counter(HookBase):
        def on_taken_run(self, client, packets, count):
            runs.append(count)

    async with site(tmp_path, Counter()) as (_, _, disk, peer):
        assert await peer.publish("t/0", qos=1) == 0
        disk.held.clear()
        peer.send(*[Publish("t/0", b"x", 1, packet_id=n + 1) for n in range(100)])
        await peer.expect_nothing()
        disk.held.set()
        for _ in range(100):
            await peer.expect(Puback)
    assert runs[-1:] == ([100] if Capacity().fast_lane else [])


@pytest.mark.parametrize("fault", ["full", "failing", "hanging"])
@run_async
async def test_traffic_goes_on_while_the_log_cannot_be_written(tmp_path, monkeypatch, caplog, fault):
    monkeypatch.setattr(recorder, "RETRY_SECONDS", 0.002)
    if fault == "hanging":
        monkeypatch.setattr(stall, "STALL_SECONDS", 0.2)
    async with site(tmp_path, version=Version.MQTT_3_1_1, maximum_records=10) as (_, log, disk, peer):
        if fault == "hanging":
            disk.held.clear()
        else:
            disk.write_error = errno.ENOSPC if fault == "full" else errno.EIO
        for first in range(0, 100, 20):
            peer.send(*[Publish("t/0", b"x", 1, packet_id=n + 1) for n in range(first, first + 20)])
            for _ in range(20):
                await peer.expect(Puback)
        assert log.sys_values()["log/state"] == "degraded"
        monkeypatch.setattr(stall, "STALL_SECONDS", 30)
        disk.write_error = 0
        disk.held.set()
        await until(lambda: log.sys_values()["log/state"] == "ok")
        await until(lambda: not log.sys_values()["log/messages/queued"])
        disk.held.clear()
        peer.send(Publish("t/after", b"x", 1, packet_id=1))
        await peer.expect_nothing()
        disk.held.set()
        await peer.expect(Puback)
    *kept, gap, last = logged(tmp_path)
    assert (len(kept) + gap, last) == (100, "t/after")
    assert "records are dropped" in caplog.text


@pytest.mark.parametrize("also", [(), ("wills",)])
@run_async
async def test_wills_and_the_programs_messages_are_logged(tmp_path, also):
    async with site(tmp_path, also=also) as (broker, _, _, _):
        lost = Peer(broker)
        await lost.connect("lost", will=Will("will", b"Offline"))
        lost.drop()
        await settle(broker, "lost")
        await broker.publish("program", b"p")
    assert logged(tmp_path) == ["will", "program"]


@run_async
async def test_a_redact_function_for_the_devices_does_not_stop_the_programs_messages(tmp_path, caplog):
    def redact(record):
        json.loads(record.payload)
        return record

    async with site(tmp_path, redact=redact) as (broker, _, _, peer):
        assert await broker.publish("t/pump", b"ON", qos=1) == 0
        assert await peer.publish("t/sensor", b"{}", qos=1) == 0
    assert logged(tmp_path) == [1, "t/sensor"]
    assert "redact has failed on 't/pump'" in caplog.text
