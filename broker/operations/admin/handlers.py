"""The route that lists the handlers, each with its workers on all nodes."""

from __future__ import annotations

from collections.abc import Iterator

from broker.operations.admin.openapi import (
    BOOLEAN,
    INTEGER,
    NUMBER,
    STRING,
    array,
    in_cluster,
    nullable,
    record,
)
from broker.operations.admin.paging import PAGING, Pager, contains, page_of
from broker.operations.admin.routing import API, Field, Json, route
from broker.operations.node_queries import NodeQueries
from broker.queues.consumer import Member
from broker.queues.dead_letters import count_dead_letters
from broker.queues.handlers.names import handler_filter
from broker.queues.handlers.reports import HandlerCounts
from broker.queues.names import QUEUE
from broker.queues.service import QueueService
from broker.transport.http11 import HttpError

STATES = ("no_worker", "active", "held_up", "failing")  # a handler has the last that any of its workers has
STATE = {**STRING, "enum": STATES}
COUNTS = ("calls", "failures", "microseconds")
WORKER = record(client_id=nullable(STRING), address=nullable(STRING), state=STATE, problem=nullable(STRING))
HANDLER = record(
    name=STRING,
    filter=STRING,
    active=BOOLEAN,
    state=STATE,
    lag=INTEGER,
    dead_letters=INTEGER,
    **dict.fromkeys(COUNTS, INTEGER),
    last_error=nullable(in_cluster(record(text=STRING, seconds_ago=NUMBER), node=STRING)),
    workers=array(in_cluster(WORKER, node=STRING)),
)


class HandlerRoutes:
    def __init__(self, service: QueueService, queries: NodeQueries, pager: Pager) -> None:
        self._service = service
        self._logs = service.logs
        self._queries = queries
        self._pager = pager
        queries.handlers["describe_work"] = self._describe_work_here

    @route(
        "GET",
        f"{API}/handlers",
        page_of(HANDLER),
        Field("forwards", "Whether to include those of forwards.", True),
        Field("search", "Part of a queue's name or of a topic filter.", ""),
        *PAGING,
        scope="queried",
    )
    async def list_handlers(self, forwards: bool, search: str, limit: int, cursor: str) -> Json:
        """List the queues of handlers. The calls are counted since the start of each worker's broker or node.

        `active` is true while a worker is attached. `state` is `failing` if a worker's latest calls have all
        failed, and `held_up` if a message waits for a retry or a call hangs. A worker that runs in the
        broker's process has no `client_id`.
        """
        service = self._service
        if (cluster := service.core.cluster) is not None and (problem := cluster.problem()):
            raise HttpError(503, problem)
        service.check_usable(needs_queues=True)
        await self._logs.refresh()
        hidden = [] if forwards else [each.name for each in service.core.config.forwards]
        skipped = service.handler_queues.forward_logs(hidden)

        def select(log_name: str) -> Iterator[str]:
            topic_filter = handler_filter(log_name)
            is_listed = topic_filter and log_name in self._logs and log_name not in skipped
            if is_listed and contains(search, log_name.removeprefix(QUEUE), topic_filter):
                yield log_name

        page = await self._pager.page(
            "handlers", lambda: tuple(self._logs.under(QUEUE)), select, self._describe_queue, limit, cursor
        )
        log_names = [QUEUE + item["name"] for item in page["items"]]
        answers = await self._queries.ask_all("describe_work", log_names=log_names)
        for index, item in enumerate(page["items"]):
            item |= _merge_work([(node, work[index]) for node, work in answers.found])
        return page | self._queries.report_missing(answers.unreachable)

    def _describe_queue(self, log_name: str) -> Json:
        name = log_name.removeprefix(QUEUE)
        return {
            "name": name,
            "filter": handler_filter(log_name),
            "active": self._service.membership.has_workers(log_name),
            "lag": self._service.handler_queues.count_waiting(log_name),
            "dead_letters": count_dead_letters(self._logs, name),
        }

    async def _describe_work_here(self, log_names: list[str]) -> list[Json]:
        return [*map(self._describe_work, log_names)]

    def _describe_work(self, log_name: str) -> Json:
        service = self._service
        counts = service.handler_counts.get(log_name) or HandlerCounts()
        error = service.handler_errors.get(log_name)
        return {name: getattr(counts, name) for name in COUNTS} | {
            "last_error": error
            and {"text": error[0], "seconds_ago": round(service.core.clock() - error[1], 1)},
            "workers": [*map(self._describe_worker, service.membership.members_of(log_name))],
        }

    def _describe_worker(self, member: Member) -> Json:
        client = self._service.core.access.find(member.client_id)
        problem = member.report.problem if member.report else ""
        return {
            "client_id": None if client is None else member.client_id,
            "address": None if client is None else client.peer.address,
            "state": "failing" if member.is_failing else "held_up" if problem else "active",
            "problem": problem or None,
        }


def _merge_work(parts: list[tuple[str, Json]]) -> Json:
    def located(node: str, item: Json) -> Json:
        return item | {"node": node} if node else item

    parts = sorted(parts, key=lambda part: part[0])
    workers = [located(node, worker) for node, work in parts for worker in work["workers"]]
    errors = [located(node, work["last_error"]) for node, work in parts if work["last_error"]]
    return {name: sum(work[name] for _, work in parts) for name in COUNTS} | {
        "state": max((worker["state"] for worker in workers), key=STATES.index, default="no_worker"),
        "last_error": min(errors, key=lambda error: error["seconds_ago"], default=None),
        "workers": workers,
    }
