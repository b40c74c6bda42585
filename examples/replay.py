"""Replay a topic from an offset, and continue with its live messages.

An MQTT client does the same by subscribing to `$stream/@2/sensors/oven`.
"""

import asyncio

from broker import Broker, Config, Streams


async def main() -> None:
    config = Config(streams=Streams(topics=("sensors/#",), maximum_messages=10_000, maximum_age=3600))
    async with Broker(config, listen="tcp://127.0.0.1:0") as broker:
        for celsius in ("180", "190", "200"):
            await broker.publish("sensors/oven", celsius)

        async with broker.streams.subscribe("sensors/oven", start=2) as records:
            await broker.publish("sensors/oven", "210")
            async for record in records:
                print(record.offset, record.message.payload.decode())
                if record.offset == 4:
                    break


if __name__ == "__main__":
    asyncio.run(main())
