"""Keep the retained messages in Redis 6.2 or later, with one key for each topic.

pip install redis
REDIS_URL=redis://127.0.0.1:6379 python examples/redis_retained.py
mosquitto_pub -t lamp -m on -r

Start Redis with `--appendonly yes`, or a kill loses acknowledged values. Set its `maxmemory` too, because
`capacity.maximum_retained_messages` does not apply.
"""

import json
import os
import re

from redis.asyncio import BlockingConnectionPool, Redis

from broker import Broker, HookBase, Message

PREFIX = "retained:"
TOPICS = "retained-topics"  # a sorted set, in which a wildcard reads only the names with its prefix
# A script is atomic, so it keeps the name of a topic that has just got a new value.
FORGET_IF_EXPIRED = "if redis.call('EXISTS', KEYS[1]) == 0 then redis.call('ZREM', KEYS[2], ARGV[1]) end"
FIELDS = ("topic_name", "payload", "qos", "properties", "client_id", "expires_at")


def encode(message: Message) -> str:
    fields = {name: getattr(message, name) for name in FIELDS}
    return json.dumps(fields, default=lambda data: {"hex": data.hex()})  # JSON has no bytes


def decode(text: str) -> Message:
    fields = json.loads(text, object_hook=lambda each: bytes.fromhex(each["hex"]) if "hex" in each else each)
    return Message(**fields)


class RedisRetained(HookBase):
    async def init(self, broker: Broker) -> None:
        url = os.environ.get("REDIS_URL", "redis://127.0.0.1:6379")
        self.redis = Redis.from_pool(BlockingConnectionPool.from_url(url, decode_responses=True))
        if not await self.redis.exists(TOPICS):
            keys = [key async for key in self.redis.scan_iter(PREFIX + "*", count=1000)]
            if keys:
                await self.redis.zadd(TOPICS, {key.removeprefix(PREFIX): 0 for key in keys})

    async def stop(self) -> None:
        await self.redis.aclose()

    async def store_retained(self, message: Message) -> None:
        transaction = self.redis.pipeline()
        if message.payload:
            deadline_ms = None if message.expires_at is None else int(message.expires_at * 1000)
            transaction.set(PREFIX + message.topic, encode(message), pxat=deadline_ms)
            transaction.zadd(TOPICS, {message.topic: 0})
        else:
            transaction.delete(PREFIX + message.topic)
            transaction.zrem(TOPICS, message.topic)
        await transaction.execute()

    async def get_retained(self, topic_filter: str) -> list[Message]:
        """Return everything that begins like the filter. The broker picks the exact matches."""
        start = re.split(r"[+#]", topic_filter)[0]
        topics = [topic_filter]
        if start != topic_filter:
            first = b"[" + start.encode()
            topics = await self.redis.zrangebylex(TOPICS, first, first + b"\xff")
            topics.append(start.removesuffix("/"))  # `lamp/#` also matches `lamp`
        texts = await self.redis.mget([PREFIX + topic for topic in topics])
        cleanup = self.redis.pipeline(transaction=False)
        for topic, text in zip(topics, texts, strict=True):
            if text is None:
                cleanup.eval(FORGET_IF_EXPIRED, 2, PREFIX + topic, TOPICS, topic)
        await cleanup.execute()
        return [decode(text) for text in texts if text]


if __name__ == "__main__":
    Broker(hooks=[RedisRetained()], listen="tcp://127.0.0.1:1883").run()
