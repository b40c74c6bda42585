"""How long a session waits for its client, and what a subscriber ends with after devices have reconnected."""

import pytest

from broker import Version
from broker.packet.packets import Pingreq, Pingresp, Puback, Publish, Will
from tests.support.durable import Machine
from tests.support.peer import run_async, settle

DAY = 86400


@pytest.mark.parametrize(("version", "days"), [(Version.MQTT_3_1_1, 45), (Version.MQTT_5, 90)])
@pytest.mark.parametrize("is_in_time", [True, False])
@run_async
async def test_a_session_lasts_weeks_and_its_loss_is_reported(tmp_path, caplog, version, days, is_in_time):
    properties = {"session_expiry_interval": 0xFFFFFFFF} if version is Version.MQTT_5 else {}
    async with Machine(tmp_path) as machine:
        meter = machine.peer(version)
        await meter.connect("meter", clean_start=False, properties=properties)
        await meter.subscribe("cmd/meter", qos=1)
        await machine.broker.publish("cmd/meter", "sent", qos=1)
        await meter.expect(Publish)
        meter.drop()
        await settle(machine.broker, "meter")
        await machine.stop(down=(days - 0.1) * DAY)
        await machine.broker.publish("cmd/meter", "queued", qos=1)
        await machine.advance(60 if is_in_time else 0.2 * DAY)
        meter = machine.peer(version)
        connack = await meter.connect("meter", clean_start=False, properties=properties)
        assert connack.session_present == is_in_time
        assert machine.broker._core.stats.dropped == ({} if is_in_time else {"session_expired": 2})
    assert ("dropped 2 messages for client 'meter'" in caplog.text) != is_in_time


@pytest.mark.parametrize("version", [Version.MQTT_3_1_1, Version.MQTT_5])
@pytest.mark.parametrize("is_pipelined", [False, True])
@run_async
async def test_a_retained_status_does_not_overtake_the_will(tmp_path, version, is_pipelined):
    async with Machine(tmp_path) as machine:
        hub = machine.peer()
        await hub.connect("hub", properties={"receive_maximum": 5})
        await hub.subscribe("status/#", qos=1)
        for number in range(15):
            name = f"d{number}"
            will = Will(f"status/{name}", b"offline", 1, True)
            for is_lost in (True, False):
                device = machine.peer(version)
                await device.connect(name, will=will)
                if is_lost:
                    device.drop()
                    await settle(machine.broker, name)
            device.send(*[Publish(will.topic_name, b"online", retain=True)] * (1 + is_pipelined), Pingreq())
            await device.expect(Pingresp)
        status = {}
        for _ in range(15 * (2 + is_pipelined)):
            packet = await hub.expect(Publish)
            status[packet.topic_name] = packet.payload
            if packet.qos:
                hub.send(Puback(packet.packet_id))
        assert list(status.values()) == [b"online"] * 15
