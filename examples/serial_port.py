"""Serve a device that speaks MQTT on a serial port, beside the clients on tcp://127.0.0.1:1883.

pip install pyserial-asyncio-fast
python examples/serial_port.py /dev/ttyUSB0
"""

import asyncio
import sys

from serial_asyncio_fast import open_serial_connection

from broker import Broker, Config, Protocol

CONFIG = Config(protocol=Protocol(anonymous="everywhere"))  # a stream's client is never local


async def serve_port(broker: Broker, port: str) -> None:
    is_missing = False
    while True:  # the port is closed after each MQTT connection
        try:
            reader, writer = await open_serial_connection(url=port, baudrate=115200)
        except OSError as error:
            if not is_missing:
                print(f"waiting for {port}: {error}", file=sys.stderr)
            is_missing = True
            await asyncio.sleep(1)
        else:
            is_missing = False
            await broker.handle_connection(reader, writer, address=port)


async def main(port: str) -> None:
    async with Broker(CONFIG) as broker:
        await serve_port(broker, port)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
