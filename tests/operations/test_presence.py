"""The start after a crash announces the clients that were connected."""

import json

import pytest

from broker import Config
from broker.packet.packets import Disconnect, Publish
from tests.support.durable import Machine, committed, journal_of
from tests.support.peer import run_async
from tests.support.waiting import until

SESSION = {"clean_start": False, "properties": {"session_expiry_interval": 86400}}
OFFLINE = "$SYS/clients/+/offline"


async def connect(machine, client_id, **fields):
    peer = machine.peer()
    await peer.connect(client_id, keep_alive=0, **fields)
    return peer


async def leave_reader(machine, topic_filter=OFFLINE):
    reader = await connect(machine, "reader", **SESSION)
    await reader.subscribe(topic_filter, qos=1)
    reader.send(Disconnect())
    await until(lambda: "reader" not in machine.broker.clients)


async def read_events(machine):
    """Return the waiting events of all clients but the reader."""
    await machine.broker.publish("$SYS/clients/end/offline", "{}", qos=1)
    reader = await connect(machine, "reader", **SESSION)
    events = []
    while event := json.loads((await reader.expect(Publish)).payload):
        events.append(event)
    return [each for each in events if each["client_id"] != "reader"]


@pytest.mark.parametrize("topic_filter", [OFFLINE, f"$share/g/{OFFLINE}"])
@pytest.mark.parametrize("is_reader_late", [False, True])
@pytest.mark.parametrize("kill", [True, False])
@run_async
async def test_each_connection_gets_one_offline_event(topic_filter, is_reader_late, kill, tmp_path):
    async with Machine(tmp_path, Config()) as machine:
        if not is_reader_late:
            await leave_reader(machine, topic_filter)
        connected_at = machine.wall.now
        await connect(machine, "pump/7", user_name="pump")
        if is_reader_late:
            await leave_reader(machine, topic_filter)
        await machine.advance(5)
        await machine.restart_as(kill, down=1000)
        await machine.kill()
        [event] = await read_events(machine)
    assert (event["client_id"], event["user_name"], event["online"]) == ("pump/7", "pump", False)
    assert event["active_at"] == pytest.approx(connected_at, abs=1)
    assert {"ended_by", "reason", "seconds", "messages_received", "messages_sent"} < event.keys()


@run_async
async def test_event_after_a_crash_has_the_last_saved_activity(tmp_path):
    async with Machine(tmp_path, Config()) as machine:
        await leave_reader(machine)
        pump = await connect(machine, "pump")
        await machine.advance(100)
        await pump.publish("t", qos=1)
        active_at = machine.wall.now
        await machine.advance(100)
        await machine.kill(down=1000)
        [event] = await read_events(machine)
    assert event["active_at"] == pytest.approx(active_at, abs=1)


@run_async
async def test_connection_that_took_over_is_announced_after_a_crash(tmp_path):
    async with Machine(tmp_path, Config()) as machine:
        await leave_reader(machine)
        for _ in range(2):
            await connect(machine, "pump")
        await machine.kill()
        assert ["unexpectedly" in each["reason"] for each in await read_events(machine)] == [False, True]


@run_async
async def test_connection_causes_no_write_for_a_live_reader(tmp_path):
    async with Machine(tmp_path, Config()) as machine:
        events = machine.broker.subscribe("$SYS/clients/+/+")
        await committed(machine.broker)
        changes = journal_of(machine.broker).change_count
        await connect(machine, "pump")
        assert (await anext(events)).json()["active_at"] == pytest.approx(machine.wall.now, abs=1)
        await machine.advance(5)
        assert journal_of(machine.broker).change_count == changes


@run_async
async def test_restart_remembers_a_sensor_that_reported_once(tmp_path):
    async with Machine(tmp_path, Config()) as machine:
        (await connect(machine, "sensor")).send(Disconnect())
        await until(lambda: not machine.broker.clients)
        await machine.stop()
        assert [each.client_id for each in await machine.broker.list_devices()] == ["sensor"]
