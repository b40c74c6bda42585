"""A broker inside an asyncio program that publishes and subscribes without a socket.

python examples/embed.py
"""

import asyncio
import contextlib

from broker import Broker


async def thermometer(broker: Broker) -> None:
    for celsius in (19.5, 20.0, 20.5):
        await broker.publish("house/kitchen/temperature", f"{celsius}", retain=True)


async def main() -> None:
    async with Broker(listen="tcp://127.0.0.1:0") as broker:  # MQTT clients can connect too
        print("listening on", *broker.addresses)
        async with broker.subscribe("house/+/temperature") as messages:
            await thermometer(broker)
            for _ in range(3):
                message = await anext(messages)
                print(message.topic_name, message.payload.decode())


if __name__ == "__main__":
    with contextlib.suppress(KeyboardInterrupt):
        asyncio.run(main())
