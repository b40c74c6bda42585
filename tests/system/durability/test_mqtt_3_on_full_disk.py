"""MQTT 3 can refuse a message only by closing, so the broker puts the close off until a retry can succeed."""

from contextlib import ExitStack

import pytest

from broker.config import Bridge, BridgeTopic, Config
from broker.packet.enums import Version
from broker.packet.packets import Puback, Publish
from tests.support.durable import Machine, broken_disk, failed, recovered
from tests.support.fake_volume import FakeVolume
from tests.support.peer import run_async, settle
from tests.support.ports import free_port

LARGE = bytes(3 << 20)  # more than the store's headroom


async def connect_gateway(machine):
    gateway = machine.peer(Version.MQTT_3_1_1)
    await gateway.connect("gateway")
    await gateway.subscribe("commands", qos=1)
    return gateway


@run_async
async def test_new_retained_topic_may_use_the_headroom(tmp_path, monkeypatch):
    volume = FakeVolume(monkeypatch)
    async with Machine(tmp_path, Config()) as machine:
        await volume.resize(machine, 0)
        await (await connect_gateway(machine)).publish("lamp", b"online", 1, retain=True)
        await machine.kill()
        assert (await machine.broker.get_retained("lamp")).payload == b"online"


@pytest.mark.parametrize("qos", [1, 2])
@pytest.mark.parametrize("needs_disk", ["retained", "offline session", "bridge"])
@pytest.mark.parametrize("disk", ["full", "failing"])
@run_async
async def test_refusal_leaves_the_other_traffic(tmp_path, monkeypatch, disk, needs_disk, qos):
    volume = FakeVolume(monkeypatch)
    address = f"tcp://127.0.0.1:{free_port()}"
    bridge = Bridge(name="up", address=address, topics=(BridgeTopic(filter="state"),))
    async with Machine(tmp_path, Config(bridges=(bridge,) * (needs_disk == "bridge"))) as machine:
        broker = machine.broker
        if needs_disk == "offline session":
            sleeper = machine.peer()
            await sleeper.connect("sleeper", properties={"session_expiry_interval": 3600})
            await sleeper.subscribe("state", qos=1)
            sleeper.drop()
            await settle(broker, "sleeper")
        display = machine.peer()
        await display.connect("display")
        await display.subscribe("readings")
        gateway = await connect_gateway(machine)
        state = Publish("state", LARGE, qos, needs_disk == "retained", packet_id=1)
        with ExitStack() as stack:
            if disk == "full":
                await volume.resize(machine, 0)
            else:
                stack.enter_context(broken_disk(broker, full=False))
                await broker.publish("other", "x", retain=True)
                await failed(broker)
            gateway.send(state)
            for number in range(2, 42):
                # A later message that would fit must not overtake the refused one.
                gateway.send(Publish("state", b"later", 1, packet_id=100 + number))
                gateway.send(Publish("readings", b"20", 1, packet_id=number))
                assert (await gateway.expect(Puback)).packet_id == number
                await display.expect(Publish)
                await broker.publish("commands", "on")
                gateway.send(Puback((await gateway.expect(Publish)).packet_id))
                await machine.advance(1)
        await volume.resize(machine, None)
        await recovered(broker)
        await machine.advance(1)
        await gateway.expect_end()
        assert broker.stats.dropped == {"refused": 41}
        gateway = await connect_gateway(machine)
        await gateway.publish("state", LARGE, qos, retain=state.retain)


@run_async
async def test_close_comes_after_five_minutes_without_room(tmp_path, monkeypatch):
    volume = FakeVolume(monkeypatch)
    async with Machine(tmp_path, Config()) as machine:
        await volume.resize(machine, 0)
        gateway = await connect_gateway(machine)
        gateway.send(Publish("state", LARGE, 1, True, packet_id=1))
        await gateway.expect_nothing()
        await machine.advance(290)
        await gateway.expect_nothing()
        await machine.advance(20)
        await gateway.expect_end()
