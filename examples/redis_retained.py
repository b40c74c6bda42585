"""Keep the retained messages in Redis 6.2 or later, at REDIS_URL. This needs `pip install redis`.

Give Redis `appendonly yes`, or a kill loses values. `capacity.maximum_retained_messages` does not apply.
"""

import json
import os

from redis.asyncio import BlockingConnectionPool, Redis

from broker import Broker, HookBase, Message

PREFIX = "retained:"
INDEX = "retained-keys"  # a sorted set of the keys, which each start rebuilds without the expired ones
REBUILD_INDEX = """redis.call('DEL', KEYS[1])
for _, key in ipairs(redis.call('KEYS', ARGV[1])) do redis.call('ZADD', KEYS[1], 0, key) end"""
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
        await self.redis.eval(REBUILD_INDEX, 1, INDEX, PREFIX + "*")

    async def stop(self) -> None:
        await self.redis.aclose()

    async def store_retained(self, message: Message) -> None:
        key = PREFIX + message.topic
        if message.payload:
            end_ms = None if message.expires_at is None else int(message.expires_at * 1000)
            await self.redis.pipeline().set(key, encode(message), pxat=end_ms).zadd(INDEX, {key: 0}).execute()
        else:
            await self.redis.pipeline().delete(key).zrem(INDEX, key).execute()

    async def get_retained(self, topic_filter: str) -> list[Message]:
        """Return everything that begins like the filter. The broker picks the exact matches."""
        start = (PREFIX + topic_filter.replace("#", "+").partition("+")[0]).encode()
        keys = [start]
        if "+" in topic_filter or "#" in topic_filter:
            keys = await self.redis.zrangebylex(INDEX, b"[" + start, b"[" + start + b"\xff")
            keys.append(start.removesuffix(b"/"))  # `lamp/#` also matches `lamp`
        return [decode(text) for text in await self.redis.mget(keys) if text]


if __name__ == "__main__":
    Broker(hooks=[RedisRetained()], listen="tcp://127.0.0.1:1883").run()
