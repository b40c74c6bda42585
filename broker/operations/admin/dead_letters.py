"""Routes for the dead letters of a queue."""

from __future__ import annotations

from broker.app.service import HandlerService
from broker.errors import NotFound
from broker.operations.admin.messages import PREVIEW_BYTES, describe_payload
from broker.operations.admin.openapi import BOOLEAN, DATE_TIME, INTEGER, STRING, record
from broker.operations.admin.paging import DELETION_LIMIT, PAGING, counted_page_of
from broker.operations.admin.routing import API, Answers, Field, Json, route
from broker.queues.api import Queues
from broker.queues.dead_letters import DeadLetter, count_dead_letters, is_selected
from broker.queues.names import INTEGER as DIGITS
from broker.queues.names import QUEUE
from broker.queues.service import QueueService
from broker.runtime.diagnostics import quote
from broker.runtime.timing import sleep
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
LETTERS_PER_STEP = 100


def _describe(letter: DeadLetter, maximum_bytes: int | None = PREVIEW_BYTES) -> Json:
    payload = letter.message.payload
    return {
        "index": letter.index,
        "consumer": letter.consumer,
        "reason": letter.reason,
        "error": letter.error,
        "time": letter.timestamp.isoformat(timespec="seconds"),
        "topic": letter.message.topic_name,
        **describe_payload(payload[:maximum_bytes], len(payload)),
    }


def _check_found(index: int, count: int) -> None:
    if index and not count:
        raise HttpError(404, f"there is no such dead letter with the index {index}")


def _merge_rejections(answers: Answers) -> Json:
    """One node holds a handler's message, but each holds some of a forward's topics."""
    is_rejected = any(answer["rejected"] for _, answer in answers.found)
    if answers.unreachable and not is_rejected:
        done = ", ".join(quote(name) for name, _ in answers.found)
        raise HttpError(503, f"node {quote(answers.unreachable[0])} does not answer (done on {done})")
    return {"rejected": is_rejected, "node": answers.found[0][0]}


class DeadLetterRoutes:
    def __init__(self, service: QueueService) -> None:
        self._queues = Queues(service)
        self._service = service

    async def _find_queues(self, name: str) -> list[str]:
        self._queues._check()
        return await self._queues._find_queues(name)

    @route(
        "GET",
        API + "/dead-letters/{name}",
        counted_page_of(DEAD_LETTER),
        Field("index", "List only the job with this index, with its whole payload. 0 lists all.", 0),
        Field("consumer", "With `index`, list only the job of this client or `$share/GROUP`.", ""),
        *PAGING,
        scope="shared",
    )
    async def list_dead_letters(self, name: str, index: int, consumer: str, limit: int, cursor: str) -> Json:
        """List the dead letters of a queue or handler, oldest first. `index` is the job's in its queue."""
        queues = await self._find_queues(name)
        if cursor and not DIGITS.fullmatch(cursor):
            raise HttpError(400, "cursor must be the `next` value of the previous page")
        if consumer and not index:
            raise HttpError(400, "consumer needs an index")
        start = int(cursor or 1)
        if index:
            letters = await self._search(name, start, index, consumer)
        else:
            letters = await self._queues.dead_letters(name, start=start, limit=limit + 1)
        return {
            "items": [_describe(letter, None if index else PREVIEW_BYTES) for letter in letters[:limit]],
            "next": str(letters[limit].offset) if len(letters) > limit else None,
            "total": sum(count_dead_letters(self._service.logs, queue) for queue in queues),
        }

    async def _search(self, name: str, start: int, index: int, consumer: str) -> list[DeadLetter]:
        found: list[DeadLetter] = []
        while letters := await self._queues.dead_letters(name, start=start, limit=LETTERS_PER_STEP):
            found += [each for each in letters if is_selected(each, index, consumer or None)]
            start = letters[-1].offset + 1
            await sleep(0)
        _check_found(index, len(found))
        return found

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
        await self._find_queues(name)
        count = await self._queues.retry_dead_letters(name, index=index or None, consumer=consumer or None)
        _check_found(index, count)
        return {"retried": count}

    @route(
        "DELETE",
        API + "/dead-letters/{name}",
        record(deleted=INTEGER),
        Field("index", "Delete only the job with this index. 0 deletes all.", 0),
        Field("consumer", "Delete only the jobs of this client or `$share/GROUP`.", ""),
        DELETION_LIMIT,
        scope="shared",
    )
    async def delete_dead_letters(self, name: str, index: int, consumer: str, limit: int) -> Json:
        """Delete dead letters of a queue or handler."""
        await self._find_queues(name)
        count = await self._queues.delete_dead_letters(
            name, index=index or None, consumer=consumer or None, limit=limit or None
        )
        _check_found(index, count)
        return {"deleted": count}

    @route(
        "POST",
        API + "/handler-rejections/{name}",
        record(rejected=BOOLEAN),
        Field("index", "The message's index, from the problem list. 0 is for a forward.", 0),
        scope="merged",
        merge=_merge_rejections,
    )
    async def reject_waiting_message(self, name: str, index: int) -> Json:
        """Make a dead letter of a message that a handler with `on_failure="wait"` keeps retrying.

        `rejected` is false if the worker is busy. It then rejects the message instead of the next retry.
        With the index 0, a forward begins to do so with each waiting message that its destination refuses.
        """
        self._queues._check(writing=True)
        try:
            queue = await self._queues._find_queue(name, only_handlers=True)
            if not index:
                services = self._service.core.services
                next(each for each in services if isinstance(each, HandlerService)).reject_refused(
                    QUEUE + queue
                )
                return {"rejected": False}
            return {"rejected": await self._service.handler_queues.reject(QUEUE + queue, index)}
        except NotFound as error:
            raise HttpError(404, str(error)) from None  # in a cluster, another node may hold it
