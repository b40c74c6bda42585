"""Routes for the dead letters of a queue."""

from __future__ import annotations

from broker.operations.admin.messages import PREVIEW_BYTES, describe_payload
from broker.operations.admin.openapi import BOOLEAN, DATE_TIME, INTEGER, STRING, record
from broker.operations.admin.paging import PAGING, page_of
from broker.operations.admin.routing import API, Field, Json, not_found, route
from broker.queues.api import Queues
from broker.queues.dead_letters import DeadLetter
from broker.queues.names import INTEGER as DIGITS
from broker.queues.names import dead_log_name
from broker.queues.service import QueueService
from broker.transport.http11 import HttpError

DEAD_LETTER = record(
    index=INTEGER,
    consumer=STRING,
    reason=STRING,
    error=STRING,
    time=DATE_TIME,
    topic=STRING,
    payload=STRING,
    encoding=STRING,
    size=INTEGER,
    truncated=BOOLEAN,
)


def _describe(letter: DeadLetter) -> Json:
    payload = letter.message.payload
    return {
        "index": letter.index,
        "consumer": letter.consumer,
        "reason": letter.reason,
        "error": letter.error,
        "time": letter.timestamp.isoformat(timespec="seconds"),
        "topic": letter.message.topic_name,
        **describe_payload(payload[:PREVIEW_BYTES], len(payload)),
    }


class DeadLetterRoutes:
    def __init__(self, service: QueueService) -> None:
        self._queues = Queues(service)
        self._logs = service.logs

    async def _check_exists(self, name: str) -> None:
        if await self._queues.describe(name) is None and dead_log_name(name) not in self._logs:
            raise not_found("queue", name)

    @route("GET", API + "/dead-letters/{name}", page_of(DEAD_LETTER), *PAGING, scope="shared")
    async def list_dead_letters(self, name: str, limit: int, cursor: str) -> Json:
        """List the dead letters of a queue, oldest first. `index` is the one that the job had there."""
        await self._check_exists(name)
        if cursor and not DIGITS.fullmatch(cursor):
            raise HttpError(400, "cursor must be the `next` value of the previous page")
        letters = await self._queues.dead_letters(name, start=int(cursor or 1), limit=limit + 1)
        following = str(letters[limit].offset) if len(letters) > limit else None
        return {"items": [_describe(letter) for letter in letters[:limit]], "next": following}

    @route(
        "POST",
        API + "/dead-letters/{name}",
        record(retried=INTEGER),
        Field("index", "Retry only the job with this index. 0 retries all.", 0),
        Field("consumer", "Retry only the jobs of this client or `$share/GROUP`.", ""),
        scope="shared",
    )
    async def retry_dead_letters(self, name: str, index: int, consumer: str) -> Json:
        """Give dead letters back to the queue, each for the consumer for which it failed."""
        await self._check_exists(name)
        count = await self._queues.retry_dead_letters(name, index=index or None, consumer=consumer or None)
        if index and not count:
            raise HttpError(404, f"there is no such dead letter with the index {index}")
        return {"retried": count}
