"""A resumed session gets all its unacknowledged messages, even if they exceed its output buffer."""

from broker import Config, Limits
from broker.packet.packets import Publish
from tests.support.peer import Peer, memory_broker, run_async
from tests.support.waiting import until

KEPT = {"clean_start": False, "properties": {"session_expiry_interval": 100}}


@run_async
async def test_resending_waits_for_room_in_the_output_buffer():
    payloads = [bytes([number]) * 200_000 for number in range(12)]
    async with memory_broker(Config(limits=Limits(maximum_outbound_bytes=300_000))) as broker:
        reader = Peer(broker)
        await reader.connect("reader", **KEPT)
        await reader.subscribe("scan", qos=1)
        for payload in payloads:
            await broker.publish("scan", payload, qos=1)
            await reader.expect(Publish)
        reader.drop()
        await until(lambda: not broker.clients)

        reader = Peer(broker)
        await reader.connect("reader", **KEPT)
        again = [await reader.expect(Publish) for _ in payloads]
        assert [each.payload for each in again] == payloads
        assert all(each.dup for each in again)
