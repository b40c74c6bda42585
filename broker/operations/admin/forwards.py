"""The route that describes the forwards."""

from __future__ import annotations

from typing import TYPE_CHECKING

from broker.core.state import Core
from broker.operations.admin.openapi import INTEGER, NUMBER, STRING, array, nullable, record
from broker.operations.admin.routing import API, Json, route
from broker.runtime.timing import monotonic

if TYPE_CHECKING:
    from broker.forwards.status import Status

FORWARD = record(
    name=STRING,
    topic=STRING,
    destination=STRING,
    state=STRING,
    last_error=nullable(record(text=STRING, seconds_ago=NUMBER)),
    saved=INTEGER,
    skipped=INTEGER,
    nulls=INTEGER,
    last_null=nullable(STRING),
    last_row=array(record(column=STRING, value=nullable(STRING))),
    last_answer=nullable(STRING),
    empty_columns=array(STRING),
    backlog=INTEGER,
    dead_letters=INTEGER,
    overflow=STRING,
    queue=STRING,
    problems=array(STRING),
)


class ForwardRoutes:
    def __init__(self, core: Core) -> None:
        self._core = core

    @route("GET", f"{API}/forwards", record(items=array(FORWARD)))
    async def list_forwards(self) -> Json:
        """List the forwards. `state` is idle, working, warning or failing.

        `saved` and `skipped` count messages, and `nulls` values that did not fit, since the start of this
        broker or node. `empty_columns` have had no value since then, or since the forward's settings changed.
        """
        return {"items": [_describe(status) for status in read_statuses(self._core)]}


def read_statuses(core: Core) -> list[Status]:
    if not core.config.forwards:
        return []
    from broker.forwards.service import ForwardService

    services = (each for each in core.services if isinstance(each, ForwardService))
    return [status for service in services for status in service.statuses()]


def _describe(status: Status) -> Json:
    destination = status.destination
    error = destination.latest_error
    row = destination.describe_latest_row() or {}
    return {
        "name": destination.forward.name,
        "topic": destination.forward.topic,
        "destination": str(destination).removeprefix("the "),
        "state": status.state,
        "last_error": error and {"text": error[0], "seconds_ago": round(monotonic() - error[1], 1)},
        "saved": destination.saved,
        "skipped": destination.skipped,
        "nulls": destination.nulls,
        "last_null": destination.latest_null or None,
        "last_row": [{"column": name, "value": value} for name, value in row.items()],
        "last_answer": destination.describe_latest_answer(),
        "empty_columns": destination.list_empty_columns(),
        "backlog": status.backlog.waiting,
        "dead_letters": status.backlog.dead_letters,
        "overflow": destination.forward.overflow,
        "queue": status.backlog.queue,
        "problems": list(status.problems()),
    }
