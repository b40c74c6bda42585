"""A mosquitto bridge with default settings connects to the broker."""

import asyncio
import subprocess

import pytest

from broker import Broker, HookBase
from broker.packet.packets import Will
from tests.support.peer import Peer, memory_broker, run_async
from tests.support.ports import free_port
from tests.support.tools import require_tool

CONFIG = """\
listener {edge_port} 127.0.0.1
allow_anonymous true
connection edge
address 127.0.0.1:{port}
topic # both 1
"""


class Subscribed(HookBase):
    def __init__(self):
        self.event = asyncio.Event()

    def on_subscribed(self, client, request, reason, identifier):
        self.event.set()


@pytest.mark.parametrize("option", ["", "bridge_protocol_version mqttv50\n"], ids=["3.1.1", "5.0"])
@run_async
async def test_bridge_forwards_both_ways_without_echo(option, tmp_path):
    mosquitto = require_tool("mosquitto", install="mosquitto")
    pub = require_tool("mosquitto_pub", install="mosquitto-clients")
    sub = require_tool("mosquitto_sub", install="mosquitto-clients")
    subscribed = Subscribed()
    async with Broker(listen="tcp://127.0.0.1:0", hooks=[subscribed]) as broker, asyncio.timeout(60):
        states = aiter(broker.subscribe("$SYS/broker/connection/+/state"))
        messages = aiter(broker.subscribe("t"))
        edge_port = free_port()
        port = broker.addresses[0].rpartition(":")[2]
        config = tmp_path / "mosquitto.conf"
        config.write_text(CONFIG.format(edge_port=edge_port, port=port) + option)
        edge = ["-h", "127.0.0.1", "-p", str(edge_port), "-t", "t", "-q", "1"]
        processes = [await asyncio.create_subprocess_exec(mosquitto, "-c", config)]
        try:
            assert (await anext(states)).payload == b"1"
            await subscribed.event.wait()
            watcher = await asyncio.create_subprocess_exec(sub, *edge, stdout=subprocess.PIPE)
            processes.append(watcher)
            # An echo would arrive before the next message in the opposite direction.
            for text in ("down 1", "up 1", "down 2", "up 2", "down 3"):
                if text.startswith("down"):
                    await broker.publish("t", text, qos=1, retain=True)
                else:
                    await asyncio.to_thread(subprocess.run, [pub, *edge, "-m", text], check=True)
                assert (await anext(messages)).payload == text.encode()
                assert (await watcher.stdout.readline()).strip() == text.encode()
        finally:
            for process in processes:
                if process.returncode is None:
                    process.kill()
                await process.communicate()
        assert (await anext(states)).payload == b"0"


@pytest.mark.parametrize("name", ["version", "connections/refused", "connection/a", "connection/a/state/b"])
@run_async
async def test_other_sys_topics_stay_closed_to_clients(name):
    topic_name = f"$SYS/broker/{name}"
    async with memory_broker() as broker:
        assert (await Peer(broker).connect("a", will=Will(topic_name, b"0"))).reason_code == 0x90
        peer = Peer(broker)
        await peer.connect("a")
        assert await peer.publish(topic_name, b"0", qos=1) == 0x90
