"""A client whose time slice is over lets the others run."""

import asyncio

from broker import Broker
from tests.conformance import wire
from tests.support.peer import run_async

PACKET_COUNT = 12


@run_async
async def test_client_also_yields_when_a_read_ends_inside_a_packet(monkeypatch):
    monkeypatch.setattr("broker.mqtt.input.TIME_SLICE_SECONDS", -1.0)  # over after each packet
    packet = wire.subscribe(1, *(f"city/street/{number}/lamp" for number in range(1000)))
    async with Broker(listen="tcp://127.0.0.1:0") as broker:
        port = int(broker.addresses[0].rpartition(":")[2])
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(wire.connect("c"))
        await reader.read(1)
        counts = [broker.stats.messages_received]
        writer.write(packet * PACKET_COUNT)
        while counts[-1] < counts[0] + PACKET_COUNT:
            await asyncio.sleep(0)
            counts.append(broker.stats.messages_received)
        writer.close()
        await writer.wait_closed()
    assert len(set(counts)) == PACKET_COUNT + 1, "two packets were handled in one turn of the event loop"
