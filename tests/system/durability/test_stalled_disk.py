"""A disk that stops answering does not release the PUBACK of a message that needs it."""

import pytest

from broker.packet.packets import Pingreq, Pingresp, Puback, Publish
from tests.support.durable import Machine, failed, slow_disk
from tests.support.peer import run_async, settle


@pytest.mark.parametrize("properties", [{}, {"content_type": "text"}], ids=["in a run", "single"])
@run_async
async def test_message_for_an_offline_session_waits_for_the_stalled_commit(tmp_path, monkeypatch, properties):
    async with Machine(tmp_path) as machine:
        reader, publisher = machine.peer(), machine.peer()
        await reader.connect("reader", properties={"session_expiry_interval": 3600})
        await reader.subscribe("t", qos=1)
        reader.drop()
        await settle(machine.broker, "reader")
        await publisher.connect("publisher")
        async with slow_disk(machine.broker):
            publisher.send(Publish("t", b"x", 1, packet_id=1, properties=properties), Pingreq())
            await publisher.expect(Pingresp)
            with monkeypatch.context() as patch:
                patch.setattr("broker.store.stall.STALL_SECONDS", 0)
                await failed(machine.broker)
            for _ in range(2):  # the first answer may overtake a PUBACK that is about to leave
                publisher.send(Pingreq())
                await publisher.expect(Pingresp)
        assert (await publisher.expect(Puback)).reason_code == 0
