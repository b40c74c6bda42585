"""Routes for queues and their consumers."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping

from broker.admin.openapi import BOOLEAN, DATE_TIME, INTEGER, STRING, array, nullable, record
from broker.admin.paging import KEYS_PER_STEP, PAGING, Pager, contains, page_of
from broker.admin.routing import API, Field, Json, not_found, route
from broker.logs import Cursor, Log, Logs, QueueClient
from broker.queues.api import Queues
from broker.queues.descriptions import describe_client, describe_log
from broker.queues.names import QUEUE, queue_log_name
from broker.queues.service import QueueService

QUEUE_SCHEMA = record(
    name=STRING,
    epoch=STRING,
    defined_at=DATE_TIME,
    indexes=record(newest=INTEGER, oldest=INTEGER),
    bytes=INTEGER,
    messages=INTEGER,
    consumers=INTEGER,
    lag=INTEGER,
)
CURSOR = record(
    name=STRING, acked_index=INTEGER, outstanding_index=array(INTEGER), ack_floor=INTEGER, lag=INTEGER
)
CLIENT = record(
    name=STRING,
    persistent=BOOLEAN,
    defined_at=DATE_TIME,
    subscribed_to=array(CURSOR),
    session=nullable(record(node=STRING, connected_at=DATE_TIME)),
)
SEARCH = Field("search", "Part of a name.", "")


def cursor_lag(cursor: Cursor) -> int:
    """Return the number of stored messages that the consumer has not acknowledged."""
    log = cursor.log
    gaps = sum(log.oldest <= offset < cursor.acked for offset in cursor.outstanding)
    return gaps + max(0, log.newest - max(cursor.acked, log.oldest - 1))


async def lags_by_queue(logs: Logs) -> dict[str, list[int]]:
    """Return the lag of each consumer, by queue name."""
    lags: dict[str, list[int]] = {}
    for count, client in enumerate(logs.clients, 1):
        for log_name, cursor in client.cursors.items():
            if not cursor.log.deleted:
                lags.setdefault(log_name.removeprefix(QUEUE), []).append(cursor_lag(cursor))
        if count % KEYS_PER_STEP == 0:
            await asyncio.sleep(0)
    return lags


def _describe_queue(log: Log, lags: Mapping[str, list[int]]) -> Json:
    queue = describe_log(log)
    own_lags = lags.get(queue.name, [])
    return queue.to_json() | {
        "messages": queue.newest - queue.oldest + 1,
        "consumers": len(own_lags),
        "lag": max(own_lags, default=0),
    }


class QueueRoutes:
    def __init__(self, service: QueueService, pager: Pager) -> None:
        self._service = service
        self._logs = service.logs
        self._queues = Queues(service)
        self._pager = pager

    @route("GET", f"{API}/queues", page_of(QUEUE_SCHEMA), SEARCH, *PAGING, scope="shared")
    async def list_queues(self, search: str, limit: int, cursor: str) -> Json:
        """List the queues. `lag` is the backlog of the slowest consumer."""
        await self._refresh()
        lags = await lags_by_queue(self._logs)

        def names() -> Iterator[str]:
            return (log.name for log in self._logs if log.name.startswith(QUEUE))

        def select(log_name: str) -> Iterator[Log]:
            log = self._logs.get(log_name)
            if log is not None and not log.is_provisional and contains(search, log_name.removeprefix(QUEUE)):
                yield log

        return await self._pager.page(
            "queues", names, select, lambda log: _describe_queue(log, lags), limit, cursor
        )

    @route("GET", API + "/queues/{name}", QUEUE_SCHEMA, scope="shared")
    async def get_queue(self, name: str) -> Json:
        """Describe a queue."""
        await self._refresh()
        log = self._logs.get(queue_log_name(name))
        if log is None or log.is_provisional:
            raise not_found("queue", name)
        return _describe_queue(log, await lags_by_queue(self._logs))

    @route("DELETE", API + "/queues/{name}", scope="shared")
    async def delete_queue(self, name: str) -> None:
        """Delete a queue with its messages and cursors."""
        if not await self._queues.delete(name):
            raise not_found("queue", name)

    @route("GET", f"{API}/queue-clients", page_of(CLIENT), SEARCH, *PAGING, scope="shared")
    async def list_queue_clients(self, search: str, limit: int, cursor: str) -> Json:
        """List the registered consumers and groups."""
        return await self._client_page(search, limit, cursor, only_active=False)

    @route("GET", f"{API}/active-clients-subs", page_of(CLIENT), SEARCH, *PAGING, scope="shared")
    async def list_active_queue_clients(self, search: str, limit: int, cursor: str) -> Json:
        """List the consumers and groups that are subscribed now."""
        return await self._client_page(search, limit, cursor, only_active=True)

    @route(
        "POST",
        f"{API}/queue-clients",
        CLIENT,
        Field("name", "The consumer's client ID."),
        Field("persistent", "Whether its cursors outlast its sessions.", True),
        Field("user_name", "The user that a new consumer belongs to.", ""),
        scope="shared",
    )
    async def register_queue_client(self, name: str, persistent: bool, user_name: str) -> Json:
        """Register a consumer, or change `persistent` of an existing one."""
        await self._queues.register(name, persistent, user_name=user_name or None)
        return await self.get_queue_client(name)

    @route("GET", API + "/queue-clients/{name}", CLIENT, scope="shared")
    async def get_queue_client(self, name: str) -> Json:
        """Describe a consumer or group."""
        await self._refresh()
        client = self._logs.clients.get(name)
        if client is None:
            raise not_found("queue client", name)
        return self._describe_client(client)

    @route("DELETE", API + "/queue-clients/{name}", scope="shared")
    async def delete_queue_client(self, name: str) -> None:
        """Delete a consumer and its cursors. The status is 409 while it is subscribed."""
        if not await self._queues.unregister(name):
            raise not_found("queue client", name)

    async def _refresh(self) -> None:
        self._service.check_usable(needs_queues=True)
        await self._logs.refresh()

    async def _client_page(self, search: str, limit: int, cursor: str, only_active: bool) -> Json:
        await self._refresh()
        logs = self._logs

        def names() -> Iterator[str]:
            return (client.name for client in logs.clients)

        def select(name: str) -> Iterator[QueueClient]:
            client = logs.clients.get(name)
            if client is not None and contains(search, name) and (not only_active or logs.leases.get(name)):
                yield client

        return await self._pager.page("queue-clients", names, select, self._describe_client, limit, cursor)

    def _describe_client(self, client: QueueClient) -> Json:
        result = describe_client(client, self._logs.leases.get(client.name)).to_json()
        for position in result["subscribed_to"]:
            position["lag"] = cursor_lag(client.cursors[QUEUE + position["name"]])
        return result
