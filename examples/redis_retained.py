"""Keep the retained messages in Redis 6.2 or later, with one key for each topic.

pip install redis
REDIS_URL=redis://127.0.0.1:6379 python examples/redis_retained.py
mosquitto_pub -t lamp -m on -r
"""

import json
import os
import re

from redis.asyncio import BlockingConnectionPool, Redis

from broker import Broker, HookBase, Message

PREFIX = "retained:"
FIELDS = ("topic_name", "payload", "qos", "properties", "client_id", "expires_at")


def encode(message: Message) -> str:
    fields = {name: getattr(message, name) for name in FIELDS}
    return json.dumps(fields, default=lambda data: {"hex": data.hex()})  # JSON has no bytes


def decode(text: bytes) -> Message:
    fields = json.loads(text, object_hook=lambda each: bytes.fromhex(each["hex"]) if "hex" in each else each)
    return Message(**fields)


class RedisRetained(HookBase):
    async def init(self, broker: Broker) -> None:
        url = os.environ.get("REDIS_URL", "redis://127.0.0.1:6379")
        self.redis = Redis.from_pool(BlockingConnectionPool.from_url(url))

    async def stop(self) -> None:
        await self.redis.aclose()

    async def store_retained(self, message: Message) -> None:
        if message.payload:
            deadline_ms = None if message.expires_at is None else int(message.expires_at * 1000)
            await self.redis.set(PREFIX + message.topic, encode(message), pxat=deadline_ms)
        else:
            await self.redis.delete(PREFIX + message.topic)

    async def get_retained(self, topic_filter: str) -> list[Message]:
        """Return everything that begins like the filter. The broker picks the exact matches."""
        start = re.split(r"/?[+#]", topic_filter)[0]
        keys = {PREFIX + topic_filter}
        if start != topic_filter:
            keys = {key async for key in self.redis.scan_iter(re.escape(PREFIX + start) + "*", count=1000)}
        return [decode(text) for text in await self.redis.mget(keys) if text] if keys else []


if __name__ == "__main__":
    Broker(hooks=[RedisRetained()], listen="tcp://127.0.0.1:1883").run()
