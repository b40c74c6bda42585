"""MQTT members of a group, on a `Machine`."""

import asyncio

from broker.packet.packets import Publish
from tests.queues.helpers import connect
from tests.support.peer import WAIT
from tests.support.wire import turns

GROUP = "$share/g/$queue/q"


async def worker(machine, name, topic_filter=GROUP, connect_fields=None, **options):
    client = await connect(machine.broker, name, **connect_fields or {})
    assert (await client.read(topic_filter, **options)).reason_codes == [1]
    return client


async def pending(client):
    """Return the messages that arrive until the broker has nothing more to send."""
    packets = []
    count = -1
    while count < len(packets):
        count = len(packets)
        await turns()
        client.send(Publish("$queue/barrier", b"", 1, packet_id=9))  # waits for the store, as reads do
        while isinstance(packet := await client.recv(), Publish):
            packets.append(packet)
    return packets


async def next_job(machine, client):
    """Sweep until a message arrives, without letting time pass."""
    arrival = asyncio.ensure_future(client.expect(Publish))
    async with asyncio.timeout(WAIT):
        while not arrival.done():
            await machine.broker.sweep()
            await asyncio.wait([arrival], timeout=0.002)
    return arrival.result()
