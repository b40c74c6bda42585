"""What the routes for queues and for streams have in common, and the routes for streams."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import partial

from broker.operations.admin.openapi import DATE_TIME, INTEGER, STRING, record
from broker.operations.admin.paging import PAGING, Pager, contains, page_of
from broker.operations.admin.routing import API, Field, Json, not_found, route
from broker.queues.api import LogAdministration, Streams
from broker.queues.descriptions import describe_log
from broker.queues.names import QUEUE
from broker.queues.service import QueueService
from broker.queues.storage import Log
from broker.queues.waiting_jobs import WaitingJobs

LOG_FIELDS = {
    "name": STRING,
    "epoch": STRING,
    "defined_at": DATE_TIME,
    "indexes": record(newest=INTEGER, oldest=INTEGER),
    "bytes": INTEGER,
    "messages": INTEGER,
}
STREAM_SCHEMA = record(**LOG_FIELDS)
SEARCH = Field("search", "Part of a name.", "")
ORDER = Field("order", "The oldest or the largest first.", "oldest", choices=("oldest", "largest"))
TRIM_FIELDS = (
    Field("before", "Delete only the messages below this index.", 2**53 - 1),
    Field("keep", "Keep this many of the newest messages.", 0),
)
TRIM_SCHEMA = record(deleted=INTEGER)


def describe(log: Log, jobs: WaitingJobs | None = None) -> Json:
    return describe_log(log, jobs).to_json() | {"messages": log.count}


class LogRoutes:
    """The base of the routes for one kind of log."""

    def __init__(self, service: QueueService, pager: Pager, api: LogAdministration, prefix: str) -> None:
        self._service = service
        self._logs = service.logs
        self._pager = pager
        self._api = api
        self._prefix = prefix
        self._kind = "queue" if prefix == QUEUE else "stream"

    async def _refresh(self) -> None:
        self._service.check_usable(needs_queues=self._prefix == QUEUE)
        await self._logs.refresh()
        await self._service.waiting_jobs.update()

    async def _page(self, search: str, order: str, limit: int, cursor: str) -> Json:
        await self._refresh()
        prefix = self._prefix
        jobs = self._service.waiting_jobs

        def names() -> Iterable[str]:
            logs = self._logs.under(prefix)
            return (
                logs
                if order == "oldest"
                else sorted(logs, key=lambda name: -logs[name].size - jobs.size(name))
            )

        def select(log_name: str) -> Iterator[Log]:
            log = self._logs.get(log_name)
            if log is not None and not log.is_provisional and contains(search, log_name.removeprefix(prefix)):
                yield log

        return await self._pager.page(self._kind, names, select, partial(describe, jobs=jobs), limit, cursor)

    async def _find(self, name: str) -> Log:
        is_defined = await self._api.describe(name) is not None  # also validates the name
        log = self._logs.get(self._prefix + name)
        if log is None or not is_defined:
            raise not_found(self._kind, name)
        return log

    async def _trim(self, name: str, before: int, keep: int) -> Json:
        log = await self._find(name)
        return {"deleted": await self._api.trim(name, min(before, log.offset_keeping(keep)))}

    async def _delete(self, name: str) -> None:
        if not await self._api.delete(name):
            raise not_found(self._kind, name)


class StreamRoutes(LogRoutes):
    def __init__(self, service: QueueService, pager: Pager) -> None:
        super().__init__(service, pager, Streams(service), "")

    @route("GET", f"{API}/streams", page_of(STREAM_SCHEMA), SEARCH, ORDER, *PAGING, scope="shared")
    async def list_streams(self, search: str, order: str, limit: int, cursor: str) -> Json:
        """List the streams, which are the recorded topics."""
        return await self._page(search, order, limit, cursor)

    @route("GET", API + "/streams/{name}", STREAM_SCHEMA, scope="shared")
    async def get_stream(self, name: str) -> Json:
        """Describe a stream."""
        return describe(await self._find(name))

    @route("DELETE", API + "/streams/{name}", scope="shared")
    async def delete_stream(self, name: str) -> None:
        """Delete a stream. If it has subscribers, it starts again with a new epoch."""
        await self._delete(name)

    @route("DELETE", API + "/stream-messages/{name}", TRIM_SCHEMA, *TRIM_FIELDS, scope="shared")
    async def trim_stream(self, name: str, before: int, keep: int) -> Json:
        """Delete the oldest messages of a stream, by default all of them."""
        return await self._trim(name, before, keep)
