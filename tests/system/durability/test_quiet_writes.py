"""A quiet broker writes little, without weakening what it has acknowledged."""

import pytest

from broker import Config
from broker.packet import packets as mqtt
from broker.store import pacing
from broker.store.base import Table
from tests.support.durable import Machine, committed, journal_of
from tests.support.peer import run_async
from tests.support.waiting import until

KEEP = {"session_expiry_interval": 3600}


@pytest.fixture
def quiet(monkeypatch):
    """However fast or slow the test runs, the load is not sustained and subscribers are in time."""
    monkeypatch.setattr(pacing, "IDLE_SECONDS", 0.0)
    monkeypatch.setattr(pacing, "QUIET_SUBSCRIBER_DELAY_SECONDS", 600.0)


async def connect(machine, client_id, topic_filter="", **fields):
    peer = machine.peer()
    await peer.connect(client_id, **fields)
    if topic_filter:
        await peer.subscribe(topic_filter, qos=1)
    return peer


async def retained(machine):
    return {each.topic_name: each.payload for each in await machine.broker.list_retained("t/#")}


@pytest.mark.parametrize(("retain", "rows"), [(False, 0), (True, 1)])
@run_async
async def test_rows_for_a_message_that_is_acknowledged_at_once(tmp_path, quiet, retain, rows):
    async with Machine(tmp_path, Config()) as machine:
        device = await connect(machine, "device")
        await device.publish("t/a", b"first", 1, retain=retain)
        consumer = await connect(machine, "consumer", properties=KEEP)
        await consumer.subscribe("t/#", qos=1, retain_handling=2)
        journal = journal_of(machine.broker)
        before = journal.rows
        for number in range(1, 21):
            device.send(mqtt.Publish("t/a", b"%d" % number, 1, retain, packet_id=number))
            packet = await consumer.expect(mqtt.Publish)
            await device.expect_nothing()
            consumer.send(mqtt.Puback(packet.packet_id))
            await device.expect(mqtt.Puback)
        assert journal.rows - before == 20 * rows
        await machine.kill(at_once=True)
        assert await retained(machine) == ({"t/a": b"20"} if retain else {})


@pytest.mark.parametrize("obstacle", ["an offline session", "a delivery behind the PUBACK", "a new client"])
@run_async
async def test_a_batch_does_not_wait_in_vain_or_hold_up_others(tmp_path, quiet, obstacle):
    async with Machine(tmp_path, Config()) as machine:
        await connect(machine, "silent", "t/#", properties=KEEP)
        device = await connect(machine, "device", "command")
        if obstacle == "an offline session":
            (await connect(machine, "away", "t/#", properties=KEEP)).drop()
            await until(lambda: "away" not in machine.broker.clients)
        other = await connect(machine, "other")
        await committed(machine.broker)
        device.send(mqtt.Publish("t/a", b"x", 1, packet_id=1))
        if obstacle == "a delivery behind the PUBACK":
            await device.expect_nothing()
            await other.publish("command", b"on", 1)
        elif obstacle == "a new client":
            await connect(machine, "new", properties=KEEP)
        await device.expect(mqtt.Puback)


@run_async
async def test_the_message_of_a_silent_subscriber_is_stored_before_its_puback(tmp_path):
    async with Machine(tmp_path, Config()) as machine:
        await connect(machine, "silent", "t/#", properties=KEEP)
        assert await (await connect(machine, "device")).publish("t/a", b"x", 1) == 0
        await machine.kill(at_once=True)
        back = await connect(machine, "silent", clean_start=False, properties=KEEP)
        assert (await back.expect(mqtt.Publish)).payload == b"x"


@pytest.mark.parametrize("properties", [{}, {"content_type": "text/plain"}])
@pytest.mark.parametrize(
    ("then", "after_restart"),
    [
        ("a kill", {"t/a": b"1"}),
        ("ten seconds", {"t/a": b"3"}),
        ("a stop", {"t/a": b"3"}),
        ("a deletion", {}),
        ("a new topic", {"t/a": b"1", "t/b": b"new"}),
        ("QoS 1", {"t/a": b"acknowledged"}),
        ("a will", {"t/a": b"offline"}),
    ],
)
@run_async
async def test_a_replaced_qos_0_value_waits(tmp_path, properties, then, after_restart):
    async with Machine(tmp_path, Config()) as machine:
        device = await connect(machine, "device", will=mqtt.Will("t/a", b"offline", retain=True))
        journal = journal_of(machine.broker)
        for value in (b"1", b"2", b"3"):
            await device.publish("t/a", value, retain=True, properties=properties)
            await device.expect_nothing()
            await committed(machine.broker)
        assert await retained(machine) == {"t/a": b"3"}
        if then == "a will":
            device.drop()
            await until(lambda: "device" not in machine.broker.clients)
        elif then == "ten seconds":
            for _ in range(40):
                await machine.advance(0.25)
        elif then in ("a deletion", "a new topic", "QoS 1"):
            topic_name, payload = {"a deletion": ("t/a", b""), "a new topic": ("t/b", b"new")}.get(
                then, ("t/a", b"acknowledged")
            )
            await device.publish(topic_name, payload, int(then == "QoS 1"), retain=True)
        if then != "a will":
            device.send(mqtt.Disconnect())
            await device.expect_end()
        await until(lambda: not [*journal.store.read(Table.SESSION)])
        await machine.restart_as(kill=then != "a stop")
        assert await retained(machine) == after_restart
