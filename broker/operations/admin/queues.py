"""Routes for queues and their consumers."""

from __future__ import annotations

from collections.abc import Iterator

from broker.operations.admin.openapi import BOOLEAN, DATE_TIME, INTEGER, STRING, array, nullable, record
from broker.operations.admin.paging import KEYS_PER_STEP, PAGING, Pager, contains, page_of
from broker.operations.admin.routing import API, Field, Json, not_found, route
from broker.operations.admin.streams import (
    LOG_FIELDS,
    ORDER,
    SEARCH,
    TRIM_FIELDS,
    TRIM_SCHEMA,
    LogRoutes,
    describe,
)
from broker.queues.api import Queues
from broker.queues.dead_letters import count_dead_letters, find_origin
from broker.queues.descriptions import describe_client
from broker.queues.names import DELAYS, QUEUE
from broker.queues.service import QueueService
from broker.queues.storage import Cursor, Logs, QueueClient
from broker.runtime.timing import sleep

QUEUE_SCHEMA = record(**LOG_FIELDS, consumers=INTEGER, lag=INTEGER, waiting=INTEGER, dead_letters=INTEGER)
QUEUE_DETAILS = record(**QUEUE_SCHEMA["properties"], dead_letters_of=nullable(STRING))
CURSOR = record(
    name=STRING,
    acked_index=INTEGER,
    outstanding_index=array(INTEGER),
    ack_floor=INTEGER,
    lag=INTEGER,
    waiting=INTEGER,
)
CLIENT = record(
    name=STRING,
    persistent=BOOLEAN,
    defined_at=DATE_TIME,
    subscribed_to=array(CURSOR),
    session=nullable(record(node=STRING, connected_at=DATE_TIME)),
)


def cursor_lag(cursor: Cursor) -> int:
    """Return the number of stored messages that the consumer has not acknowledged."""
    return cursor.count_unread(cursor.log.newest + 1)


async def lags_by_queue(logs: Logs) -> dict[str, list[int]]:
    """Return the lag of each consumer, by queue name."""
    lags: dict[str, list[int]] = {}
    for count, client in enumerate(logs.clients, 1):
        for log_name, cursor in client.cursors.items():
            if not (cursor.log.deleted or log_name.startswith(DELAYS)):
                lags.setdefault(log_name.removeprefix(QUEUE), []).append(cursor_lag(cursor))
        if count % KEYS_PER_STEP == 0:
            await sleep(0)
    return lags


class QueueRoutes(LogRoutes):
    def __init__(self, service: QueueService, pager: Pager) -> None:
        self._queues = Queues(service)
        super().__init__(service, pager, self._queues, QUEUE)

    @route("GET", f"{API}/queues", page_of(QUEUE_SCHEMA), SEARCH, ORDER, *PAGING, scope="shared")
    async def list_queues(self, search: str, order: str, limit: int, cursor: str) -> Json:
        """List the queues. `lag` is the backlog of the slowest consumer.

        `waiting` counts the delayed jobs and retries that are not due yet.
        """
        page = await self._page(search, order, limit, cursor)
        return page | {"items": self._with_lags(page["items"])}

    @route("GET", API + "/queues/{name}", QUEUE_DETAILS, scope="shared")
    async def get_queue(self, name: str) -> Json:
        """Describe a queue. `dead_letters_of` names the queue whose dead letters it holds."""
        log = await self._find(name)
        [queue] = self._with_lags([describe(log, self._service.waiting_jobs)])
        return queue | {"dead_letters_of": await find_origin(log)}

    @route("DELETE", API + "/queues/{name}", scope="shared")
    async def delete_queue(self, name: str) -> None:
        """Delete a queue with its messages, waiting jobs and cursors."""
        await self._delete(name)

    @route("DELETE", API + "/queue-messages/{name}", TRIM_SCHEMA, *TRIM_FIELDS, scope="shared")
    async def trim_queue(self, name: str, before: int, keep: int) -> Json:
        """Delete the oldest messages of a queue, acknowledged or not. The default is all of them."""
        return await self._trim(name, before, keep)

    @route(
        "POST",
        API + "/handler-moves/{name}",
        record(moved=INTEGER, after_others=BOOLEAN),
        Field("to", "The queue of the handler that takes over."),
        scope="shared",
    )
    async def move_backlog(self, name: str, to: str) -> Json:
        """Give the waiting messages and dead letters of a former handler to another, and delete its queue.

        `after_others` is true if they come after messages that the other handler has already received.
        """
        target = await self._queues.describe(await self._queues._find_queue(to))
        moved = await self._queues.move_backlog(name, to)
        return {"moved": moved, "after_others": bool(moved and target and target.newest)}

    def _with_lags(self, queues: list[Json]) -> list[Json]:
        lags: dict[str, list[int]] = {QUEUE + queue["name"]: [] for queue in queues}
        for cursor in self._logs.clients.cursors_on(lags):
            lags[cursor.log.name].append(cursor_lag(cursor))
        pairs = zip(queues, lags.values(), strict=True)
        return [
            queue
            | {"consumers": len(own), "lag": max(own, default=0), "dead_letters": self._count_dead(queue)}
            | {"waiting": self._service.waiting_jobs.count(QUEUE + queue["name"])}
            for queue, own in pairs
        ]

    def _count_dead(self, queue: Json) -> int:
        return count_dead_letters(self._logs, queue["name"])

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
        result = describe_client(client, self._logs).to_json()
        for position in result["subscribed_to"]:
            position["lag"] = cursor_lag(client.cursors[QUEUE + position["name"]])
            position["waiting"] = self._service.waiting_jobs.count_for(QUEUE + position["name"], client.name)
        return result
