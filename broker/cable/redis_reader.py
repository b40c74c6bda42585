"""The connection, retries and shutdown that the readers of Redis have in common."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any

from broker.cable.broadcaster import BodyParser, PendingPublication, stage
from broker.cable.hub import Hub, logger
from broker.cable.protocol import BROADCASTER
from broker.cable.publications import Publication, RemoteDisconnect
from broker.cable.redis_limit import SKIPPED, ReplyFilter
from broker.errors import ConfigError, MqttError
from broker.hook.base import ClientInfo
from broker.hook.cancellation import cancel_task
from broker.outgoing.health import Health
from broker.outgoing.sockets import open_socket
from broker.outgoing.tls import accept_private_authorities
from broker.runtime.backoff import Backoff
from broker.runtime.extras import needs_extra, require_methods
from broker.runtime.futures import start_task

try:
    from redis.asyncio import Connection, ConnectionPool, Redis
    from redis.asyncio.retry import Retry
    from redis.backoff import NoBackoff
    from redis.exceptions import RedisError, ResponseError
except ImportError as error:
    raise ConfigError(needs_extra("cable.redis_url", "redis")) from error

__all__ = ["BATCH_SIZE", "SOCKET_TIMEOUT_SECONDS", "RedisError", "RedisReader", "ResponseError"]

BATCH_SIZE = 100  # broadcasts that share a commit
SOCKET_TIMEOUT_SECONDS = 10
START_WAIT_SECONDS = 2
FIRST_RETRY_SECONDS = 0.1
MAX_RETRY_SECONDS = 5.0


class RedisReader:
    """Runs a subclass's `_connect` and `_consume`, and starts again after any error."""

    maximum_delay = MAX_RETRY_SECONDS

    def __init__(self, hub: Hub, source: str) -> None:
        """*source* names the stream or the channel in the log."""
        self._hub = hub
        self._key = hub.settings.redis_stream
        self._subject = f"cable.redis_url ({source})"
        self._info = ClientInfo(
            BROADCASTER,
            user_name=BROADCASTER,
            address="redis",
            local=False,
            authenticated=True,
            protocol="cable",
        )
        self._redis = self._make_client()  # reports a bad URL before the broker starts
        backoff = Backoff(FIRST_RETRY_SECONDS, self.maximum_delay)
        self.health = Health(self._subject, logger, hub.core.clock, backoff)
        self._busy = asyncio.Lock()  # held while broadcasts are being stored

    async def _connect(self) -> None:
        """Make Redis keep or send the broadcasts from now on."""
        raise NotImplementedError

    async def _consume(self) -> None:
        """Handle broadcasts until an error occurs."""
        raise NotImplementedError

    async def _check(self, publications: list[Publication]) -> None:
        """Raise an error to keep these publications from being taken."""

    def problems(self) -> list[str]:
        return self.health.problems()

    async def _recover(self, error: Exception) -> None:
        """Drop the idle connections. After a failover they would stay with a server that is read-only."""
        await self._redis.connection_pool.disconnect(inuse_connections=False)

    async def _close(self) -> None:
        await self._redis.connection_pool.disconnect()

    def _make_client(self) -> Any:
        address, _, query = self._hub.settings.redis_url.partition("?")
        # An option in the URL would override the argument, and the replies of protocol 3 have another form.
        options = [each for each in query.split("&") if not each.startswith("protocol=")]
        try:
            pool = ConnectionPool.from_url(
                f"{address}?{'&'.join(options)}",
                socket_timeout=SOCKET_TIMEOUT_SECONDS,
                socket_connect_timeout=SOCKET_TIMEOUT_SECONDS,
                retry=Retry(NoBackoff(), 0),  # a hidden retry would skip the entries of a lost reply
                protocol=2,
            )
            pool.connection_class(**pool.connection_kwargs)  # checks the options, without connecting
        except (TypeError, RedisError):
            raise ConfigError("cable.redis_url has an unknown or invalid option after its `?`") from None
        except ValueError:  # its text may contain a part of the password
            raise ConfigError("cable.redis_url is invalid; expected redis://:PASSWORD@HOST:PORT/DB") from None
        # The hub's limit is at most this one, and in a cluster it is not known before the start.
        _guard_connections(pool, self._hub.core.config.limits.maximum_packet_size)
        return Redis(connection_pool=pool)

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        self._redis = self._make_client()  # a restarted broker may run in another event loop
        self._busy = asyncio.Lock()
        tried = asyncio.Event()
        task = start_task(self._run(tried))
        try:
            with suppress(TimeoutError):  # broadcasts from before `_connect` never arrive
                async with asyncio.timeout(START_WAIT_SECONDS):
                    await tried.wait()
            yield
            with suppress(TimeoutError):
                async with asyncio.timeout(self._hub.core.config.capacity.grace_time):
                    await self._busy.acquire()
        finally:
            while not task.done():  # the library's own timeouts can swallow a cancellation
                cancel_task(task)
                await asyncio.wait([task], timeout=FIRST_RETRY_SECONDS)
            await self._close()

    async def _run(self, tried: asyncio.Event) -> None:
        while True:
            try:
                await self._connect()
                tried.set()
                await self._consume()
            except (RedisError, OSError) as error:
                self._hub.errors["redis"] += 1
                self.health.record_failure(str(error) or type(error).__name__)
                with suppress(RedisError, OSError):
                    await self._recover(error)
            except MqttError as error:
                self._hub.report("redis", self._subject, f"{error} (retrying)", logging.WARNING)
            except Exception:
                logger.exception("unexpected error while reading from Redis")
            tried.set()
            await self.health.wait()

    async def _stage(self, body: bytes) -> list[PendingPublication]:
        """Take the publications in *body*, or run its remote command. Raise ValueError or MqttError."""
        if body == SKIPPED or len(body) > self._hub.maximum_body_size:
            raise ValueError("it is too large (limits.maximum_packet_size, or a cluster's max_payload)")
        with BodyParser(self._hub.core) as parser:
            parsed = await parser.parse(body)
            if isinstance(parsed, RemoteDisconnect):
                await self._hub.disconnect(parsed)
                return []
            await self._check(parsed)
            return await stage(self._hub.streams, parsed, self._info)


def _guard_connections(pool: Any, maximum_bytes: int) -> None:
    """Limit the replies on the connections of *pool*, and open those over TCP as other outgoing ones are."""
    is_tcp = issubclass(pool.connection_class, Connection)
    require_methods(pool.connection_class, "redis", "_connect")
    require_methods(Connection, "redis", "_connection_arguments")

    class GuardedConnection(pool.connection_class):  # type: ignore[misc]
        async def _connect(self) -> None:
            if is_tcp:
                await self._open_socket()
            await super()._connect()
            replies = ReplyFilter(maximum_bytes)
            feed_data = self._reader.feed_data
            self._reader.feed_data = lambda data: feed_data(replies.feed(data))

        async def _open_socket(self) -> None:
            self._arguments = {}
            if context := super()._connection_arguments().get("ssl"):
                accept_private_authorities(context)
                self._arguments = {"ssl": context, "server_hostname": self.host}
            async with asyncio.timeout(self.socket_connect_timeout):
                self._arguments["sock"] = await open_socket(self.host, self.port)

        def _connection_arguments(self) -> dict[str, Any]:
            return self._arguments

    pool.connection_class = GuardedConnection
