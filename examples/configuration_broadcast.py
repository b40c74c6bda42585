"""Send configuration changes to every node, including one that was offline.

python examples/configuration_broadcast.py
"""

import asyncio
import json

from broker import Broker


class Node:
    def __init__(self, name: str) -> None:
        self.name = name
        self.settings: dict[str, object] = {}

    async def apply(self, number: int, data: bytes) -> None:
        self.settings |= json.loads(data)["payload"]  # safe to repeat after a crash
        print(f"{self.name} applied change {number}: {self.settings}")


async def main() -> None:
    web = Node("web")
    worker = Node("worker")
    async with Broker(listen="tcp://127.0.0.1:0") as broker:  # MQTT nodes subscribe to $queue/bq
        queue = broker.broadcast
        following = asyncio.create_task(queue.follow(web.name, web.apply, count=2))
        await queue.publish({"log_level": "info", "threads": 4}, message_type="CONFIG")
        await queue.publish({"log_level": "debug"}, message_type="CONFIG")
        await following
        await queue.follow(worker.name, worker.apply, count=2)  # starts late and catches up


if __name__ == "__main__":
    asyncio.run(main())
