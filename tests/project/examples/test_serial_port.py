"""examples/serial_port.py serves mosquitto_pub through a pseudo-terminal."""

import asyncio
import os
import runpy

from broker import Broker, Version
from broker.packet.codec import encode
from broker.packet.packets import Connect
from tests.support.peer import run_async
from tests.support.releases import ROOT
from tests.support.tools import require_tool
from tests.support.waiting import until


@run_async
async def test_device_connects_again_and_again():
    example = runpy.run_path(str(ROOT / "examples/serial_port.py"))
    loop = asyncio.get_running_loop()
    device, port = os.openpty()

    class Cable(asyncio.Protocol):
        def connection_made(self, transport):
            loop.add_reader(device, lambda: transport.write(os.read(device, 4096)))

        def data_received(self, data):
            os.write(device, data)

    server = await loop.create_server(Cable, "127.0.0.1", 0)
    command = [
        require_tool("mosquitto_pub"),
        "-h",
        "127.0.0.1",
        "-p",
        str(server.sockets[0].getsockname()[1]),
    ]
    async with server, Broker(example["CONFIG"], listen=[]) as broker, broker.subscribe("t") as messages:
        serving = asyncio.create_task(example["serve_port"](broker, os.ttyname(port)))
        try:
            for qos in range(3):
                await until(lambda qos=qos: broker.stats.connections > qos, "the port is open")
                process = await asyncio.create_subprocess_exec(
                    *command, "-t", "t", "-m", f"{qos}", "-q", f"{qos}"
                )
                assert await process.wait() == 0
                assert (await anext(messages)).payload == b"%d" % qos
        finally:
            serving.cancel()
            await asyncio.wait([serving])
            loop.remove_reader(device)
            os.close(device)
            os.close(port)


@run_async
async def test_port_may_be_unplugged_and_plugged_in_again(tmp_path, capsys):
    example = runpy.run_path(str(ROOT / "examples/serial_port.py"))
    path = tmp_path / "ttyUSB0"
    async with Broker(example["CONFIG"], listen=[]) as broker:
        serving = asyncio.create_task(example["serve_port"](broker, str(path)))
        try:
            for count in (1, 2):
                await until(lambda: serving.done() or "ttyUSB0" in capsys.readouterr().err, "a report")
                assert not serving.done()
                device, port = os.openpty()
                path.symlink_to(os.ttyname(port))
                await until(lambda count=count: broker.stats.connections == count, "the port is open")
                os.write(device, encode(Connect("meter"), Version.MQTT_5))
                await until(lambda: "meter" in broker.clients)
                path.unlink()
                os.close(device)
                os.close(port)
                await until(lambda: not broker.clients)
        finally:
            serving.cancel()
            await asyncio.wait([serving])
