"""Reads broadcasts from a Redis stream, as AnyCable's `redisx` adapter writes them."""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from typing import Any

from broker.cable.broadcaster import OUTAGE_REASONS, PendingPublication, stage
from broker.cable.extras import missing_extra
from broker.cable.hub import Hub, logger
from broker.cable.protocol import BROADCASTER
from broker.cable.publications import RemoteDisconnect, parse_body
from broker.errors import ConfigError, MqttError, QuotaExceeded, StoreUnavailable
from broker.hook.base import ClientInfo
from broker.hook.cancellation import cancel_task
from broker.timing import sleep

try:
    from redis.asyncio import ConnectionPool, Redis
    from redis.asyncio.retry import Retry
    from redis.backoff import NoBackoff
    from redis.exceptions import RedisError, ResponseError
except ImportError as error:
    raise missing_extra("redis", "redis_url") from error

Entry = tuple[bytes, dict[bytes, bytes] | None]

ENTRIES_PER_READ = 100
BLOCK_MS = 2000
CLAIM_IDLE_MS = 30_000
SOCKET_TIMEOUT_SECONDS = 10
START_WAIT_SECONDS = 2
FIRST_RETRY_SECONDS = 0.1
MAX_RETRY_SECONDS = 5.0
NAME_NOTE = "$cable-redis/consumer"


class RedisConsumer:
    """Removes an entry from Redis only after it is stored, so a crash can repeat one but not lose it."""

    def __init__(self, hub: Hub) -> None:
        self._hub = hub
        self._key = hub.settings.redis_stream
        self._group = hub.settings.redis_group
        self._info = ClientInfo(
            BROADCASTER,
            user_name=BROADCASTER,
            address="redis",
            local=False,
            authenticated=True,
            protocol="cable",
        )
        self._redis = self._make_client()  # reports a bad URL before the broker starts
        self._name = b""
        self._group_start = "$"
        self._delay = FIRST_RETRY_SECONDS
        self._finished: list[bytes] = []  # entries to acknowledge; kept over a reconnect
        self._busy = asyncio.Lock()

    def _make_client(self) -> Any:
        try:
            pool = ConnectionPool.from_url(
                self._hub.settings.redis_url,
                socket_timeout=SOCKET_TIMEOUT_SECONDS,
                socket_connect_timeout=SOCKET_TIMEOUT_SECONDS,
                retry=Retry(NoBackoff(), 0),  # a hidden retry would skip the entries of a lost reply
                protocol=2,
            )
        except ValueError:  # its text may contain a part of the password
            raise ConfigError("cable.redis_url is invalid; expected redis://:PASSWORD@HOST:PORT/DB") from None
        return Redis(connection_pool=pool)

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        core = self._hub.core
        # With the same name after a crash, the broker gets its unfinished entries first, in order.
        self._name = core.notes.get(NAME_NOTE) or f"pybroker-{secrets.token_hex(8)}".encode()
        core.notes.put(NAME_NOTE, self._name)
        self._redis = self._make_client()  # a restarted broker may run in another event loop
        self._busy = asyncio.Lock()
        tried = asyncio.Event()
        task = asyncio.create_task(self._run(tried))
        try:
            with suppress(TimeoutError):  # the group gets only entries that are added after its creation
                await asyncio.wait_for(tried.wait(), START_WAIT_SECONDS)
            yield
            with suppress(TimeoutError):
                await asyncio.wait_for(self._busy.acquire(), core.config.capacity.grace_time)
        finally:
            while not task.done():  # the library's own timeouts can swallow a cancellation
                cancel_task(task)
                await asyncio.wait([task], timeout=FIRST_RETRY_SECONDS)
            await self._redis.connection_pool.disconnect()

    async def _run(self, tried: asyncio.Event) -> None:
        while True:
            try:
                await self._create_group()
                tried.set()
                await self._consume()
            except (RedisError, OSError, MqttError) as error:
                self._hub.report("redis", "cable.redis_url", f"{error} (retrying)", logging.WARNING)
            except Exception:
                logger.exception("unexpected error while reading from Redis")
            tried.set()
            await sleep(self._delay)
            self._delay = min(2 * self._delay, MAX_RETRY_SECONDS)

    async def _create_group(self) -> None:
        try:
            await self._redis.xgroup_create(self._key, self._group, self._group_start, mkstream=True)
        except ResponseError as error:
            if "BUSYGROUP" not in str(error):
                raise
        if self._group_start == "$" and not await self._redis.xlen(self._key):
            # No old entry exists. If Redis ever loses the group, all that the stream holds then is new.
            self._group_start = "0"

    async def _consume(self) -> None:
        await self._acknowledge()
        after = b"0"
        while unfinished := await self._read(after):
            await self._handle(unfinished)
            after = unfinished[-1][0]
        cursor = b"0-0"
        while True:
            self._hub.check_available()
            cursor, claimed, *_ = await self._redis.xautoclaim(
                self._key, self._group, self._name, CLAIM_IDLE_MS, cursor, ENTRIES_PER_READ
            )
            await self._handle([entry for entry in claimed if entry[0]])
            if cursor == b"0-0":
                await self._handle(await self._read(b">"))
            self._delay = FIRST_RETRY_SECONDS

    async def _read(self, after: bytes) -> list[Entry]:
        self._hub.check_available()  # reading an entry again would keep other nodes from claiming it
        reply = await self._redis.xreadgroup(
            self._group, self._name, {self._key: after}, ENTRIES_PER_READ, BLOCK_MS
        )
        return list(reply[0][1]) if reply else []

    async def _handle(self, entries: list[Entry]) -> None:
        """Append the entries in order, and then wait for their common commit."""
        async with self._busy:
            staged = []
            try:
                for entry_id, fields in entries:
                    with self._refusals(entry_id):
                        staged.append((entry_id, await self._stage(fields or {})))
            finally:
                for entry_id, publications in staged:
                    with self._refusals(entry_id):
                        for pending in publications:
                            await pending.wait()
                        self._finished.append(entry_id)
            await self._acknowledge()

    async def _stage(self, fields: dict[bytes, bytes]) -> list[PendingPublication]:
        body = fields.get(b"payload")
        if body is None:
            raise ValueError('it has no field "payload"')
        if len(body) > self._hub.maximum_body_size:
            raise ValueError("it is too large (limits.maximum_packet_size, or a cluster's max_payload)")
        parsed = parse_body(body, self._hub.settings.topic_prefix)
        if isinstance(parsed, RemoteDisconnect):
            await self._hub.disconnect(parsed)
            return []
        return await stage(self._hub.streams, parsed, self._info)

    @contextmanager
    def _refusals(self, entry_id: bytes) -> Iterator[None]:
        """Remove a bad entry. One that a limit refuses stays in Redis and is claimed again later."""
        subject = f"Redis entry {entry_id.decode()}"
        try:
            yield
        except StoreUnavailable:
            raise
        except QuotaExceeded as error:
            self._hub.report("redis", subject, f"postponed: {error}", logging.WARNING)
        except (ValueError, MqttError) as error:
            if isinstance(error, MqttError) and error.reason in OUTAGE_REASONS:
                raise
            self._hub.report("redis", subject, f"removed: {error}", logging.WARNING)
            self._finished.append(entry_id)

    async def _acknowledge(self) -> None:
        if self._finished:
            transaction = self._redis.pipeline()
            transaction.xack(self._key, self._group, *self._finished)
            transaction.xdel(self._key, *self._finished)
            await transaction.execute()
            self._finished.clear()
