"""Reads broadcasts from a Redis pub/sub channel, as AnyCable's default `redis` adapter sends them.

Redis sends each message to every node of a cluster, but only one of them may number it. That node holds a
lease in Redis, so that nodes without `cable.redis_url` take no part in the choice.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from contextlib import suppress
from typing import Any

from broker.cable.broadcaster import BodyParser
from broker.cable.gaps import ALL_STREAMS
from broker.cable.hub import Hub
from broker.cable.redis_reader import (
    BATCH_SIZE,
    SOCKET_TIMEOUT_SECONDS,
    RedisError,
    RedisReader,
    ResponseError,
)
from broker.errors import MqttError, QuotaExceeded
from broker.hook.outages import is_outage
from broker.runtime.timing import monotonic

POLL_SECONDS = 0.5  # an idle subscriber renews the lease this often
PING_SECONDS = 5
LEASE_MS = 3000
RELEASE_TIMEOUT_SECONDS = 1

# Takes or renews the lease unless another node has it. A duration of 0 gives it up.
LEASE_SCRIPT = """
if (redis.call('GET', KEYS[1]) or ARGV[1]) ~= ARGV[1] then return 0 end
if ARGV[2] == '0' then redis.call('DEL', KEYS[1]) return 0 end
redis.call('SET', KEYS[1], ARGV[1], 'PX', ARGV[2])
return 1
"""


class RedisSubscriber(RedisReader):
    """Redis keeps nothing of a channel, so a broadcast that cannot be taken at once leaves a gap."""

    maximum_delay = 0.5  # broadcasts are lost until the next attempt

    def __init__(self, hub: Hub) -> None:
        super().__init__(hub, "pub/sub")
        self._lease_key = f"{self._key}:{hub.settings.redis_group}:subscriber"
        self._name = secrets.token_hex(8)
        self._subscription: Any = None
        self._heard_at = 0.0
        self._gaps = hub.streams.gaps
        self._is_in_charge = not hub.is_clustered  # clients rely on this node for the channel, so far
        self._may_have_missed = True  # since the last gap was recorded

    async def _connect(self) -> None:
        self._may_have_missed = True
        if self._is_in_charge:
            self._is_in_charge = False
            self._gaps.begin_break()
        if self._subscription is None:
            self._subscription = self._redis.pubsub()
        if self._subscription.subscribed:
            # After an error, the library subscribes again by itself, and may have received broadcasts since.
            await self._subscription.ping()
        else:
            await self._subscription.subscribe(self._key)
        self._heard_at = 0.0
        bodies = await self._receive(SOCKET_TIMEOUT_SECONDS)
        if not self._heard_at:
            await self._unsubscribe()
            raise TimeoutError("Redis does not confirm the subscription")
        await self._take(bodies)

    async def _unsubscribe(self) -> None:
        subscription = self._subscription
        self._subscription = None
        if subscription is not None:
            await subscription.aclose()

    async def _recover(self, error: Exception) -> None:
        if isinstance(error, ResponseError):  # the library connects again only after other errors
            await self._unsubscribe()
        await super()._recover(error)

    async def _close(self) -> None:
        with suppress(RedisError, OSError):
            async with asyncio.timeout(RELEASE_TIMEOUT_SECONDS):
                await self._unsubscribe()
                if self._hub.is_clustered:
                    await self._set_lease(0)
        await super()._close()

    async def _consume(self) -> None:
        pinged_at = self._heard_at = monotonic()
        while True:
            bodies = await self._receive(POLL_SECONDS)
            now = monotonic()
            if now - self._heard_at > PING_SECONDS + SOCKET_TIMEOUT_SECONDS and pinged_at > self._heard_at:
                await self._unsubscribe()
                raise TimeoutError("Redis does not answer a ping")
            if now - max(self._heard_at, pinged_at) > PING_SECONDS:
                pinged_at = now
                await self._subscription.ping()
            await self._take(bodies)
            self.health.record_success()

    async def _take(self, bodies: list[bytes]) -> None:
        async with self._busy:
            self._is_in_charge = await self._is_responsible()
            if not self._is_in_charge:
                self._may_have_missed = True  # the node in charge may die with these broadcasts
                return
            if bodies:
                self._gaps.note_pubsub()
            if self._may_have_missed:
                self._may_have_missed = False
                self._gaps.record()
            await self._handle(bodies)

    async def _receive(self, seconds: float) -> list[bytes]:
        """Wait up to *seconds* for any reply, and return the broadcasts that have arrived."""
        bodies: list[bytes] = []
        size = 0
        while len(bodies) < BATCH_SIZE and size < self._hub.maximum_body_size:
            message = await self._subscription.get_message(timeout=seconds)
            if message is None:
                break
            self._heard_at = monotonic()
            if message["type"] == "subscribe":
                self._may_have_missed = True  # the library may have connected again by itself
                break
            if message["type"] == "message":
                bodies.append(message["data"])
                size += len(message["data"])
            seconds = 0
        return bodies

    async def _is_responsible(self) -> bool:
        if not self._hub.is_clustered:
            return True
        try:
            self._hub.check_available()
        except MqttError as error:
            template = "leaving the Redis channel to other nodes: %s"
            self._hub.log.log(logging.WARNING, "lease", "", template, error)
            return await self._set_lease(0)
        return await self._set_lease(LEASE_MS)

    async def _set_lease(self, milliseconds: int) -> bool:
        return bool(await self._redis.eval(LEASE_SCRIPT, 1, self._lease_key, self._name, milliseconds))

    async def _handle(self, bodies: list[bytes]) -> None:
        """Append the broadcasts in order, and then wait for their common commit."""
        staged = []
        for body in bodies:
            try:
                staged.append((body, await self._stage(body)))
            except (ValueError, MqttError) as error:
                await self._drop(body, error)
        for body, publications in staged:
            try:
                for pending in publications:
                    await pending.wait()
            except MqttError as error:
                await self._drop(body, error)

    async def _drop(self, body: bytes, error: Exception) -> None:
        """Report a broadcast that was not taken. An invalid or forbidden one leaves no gap."""
        self._hub.report("redis", "Redis channel", f"dropped a broadcast: {error}", logging.WARNING)
        if isinstance(error, MqttError) and (isinstance(error, QuotaExceeded) or is_outage(error)):
            for topic_name in await self._find_topics(body):
                self._gaps.record(topic_name)

    async def _find_topics(self, body: bytes) -> set[str]:
        try:
            with BodyParser(self._hub.core) as parser:
                parsed = await parser.parse(body)
        except (ValueError, QuotaExceeded):  # memory is too short to tell
            return {ALL_STREAMS}
        return {each.message.topic_name for each in parsed} if isinstance(parsed, list) else set()
