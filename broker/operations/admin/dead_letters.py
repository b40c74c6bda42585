"""Routes for the dead letters of a queue."""

from __future__ import annotations

from broker.broadcast.service import BroadcastService
from broker.config.broadcast import QUEUE_NAME as BROADCAST_QUEUE
from broker.errors import NotFound
from broker.operations.admin.messages import PREVIEW_BYTES, describe_payload
from broker.operations.admin.openapi import BOOLEAN, DATE_TIME, INTEGER, STRING, record
from broker.operations.admin.paging import PAGING, counted_page_of
from broker.operations.admin.routing import API, Field, Json, route
from broker.operations.node_queries import Answers
from broker.queues.api import Queues
from broker.queues.dead_letters import (
    DeadLetter,
    check_positions,
    count_dead_letters,
    end_of_dead_letters,
    find_dead_letter,
)
from broker.queues.handlers.holdups import reject_failing, reject_message
from broker.queues.names import INTEGER as DIGITS
from broker.queues.names import QUEUE
from broker.queues.service import QueueService
from broker.runtime.diagnostics import quote
from broker.transport.http11 import HttpError

DEAD_LETTER = record(
    index=INTEGER,
    position=STRING,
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


def _describe(letter: DeadLetter, maximum_bytes: int | None = PREVIEW_BYTES) -> Json:
    payload = letter.message.payload
    return {
        "index": letter.index,
        "position": letter.position,
        "consumer": letter.consumer,
        "reason": letter.reason,
        "error": letter.error,
        "time": letter.timestamp.isoformat(timespec="seconds"),
        "topic": letter.message.topic_name,
        **describe_payload(payload[:maximum_bytes], len(payload)),
    }


def _check_positions(position: str, before: str = "") -> None:
    try:
        check_positions(position or None, before or None)
    except ValueError as error:
        raise HttpError(400, str(error)) from None


def _check_found(count: int, position: str, index: int = 0) -> None:
    if position and not count:
        raise HttpError(404, "that dead letter is gone")
    if index and not count:
        raise HttpError(404, f"there is no such dead letter with the index {index}")


def _merge_rejections(answers: Answers) -> Json:
    """One node holds a handler's message, but each may hold others that fail."""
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
        counted_page_of(DEAD_LETTER, end=STRING),
        Field("position", "List only the dead letter with this `position`, with its whole payload.", ""),
        *PAGING,
        scope="shared",
    )
    async def list_dead_letters(self, name: str, position: str, limit: int, cursor: str) -> Json:
        """List the dead letters of a queue or handler, oldest first. `index` is the job's in its queue."""
        queues = await self._find_queues(name)
        if cursor and not DIGITS.fullmatch(cursor):
            raise HttpError(400, "cursor must be the `next` value of the previous page")
        _check_positions(position)
        logs = self._service.logs
        if position:
            found = [await find_dead_letter(logs, queue, position) for queue in queues]
            letters = [each for each in found if each is not None]
            _check_found(len(letters), position)
        else:
            letters = await self._queues.dead_letters(name, start=int(cursor or 1), limit=limit + 1)
        return {
            "items": [_describe(letter, None if position else PREVIEW_BYTES) for letter in letters[:limit]],
            "next": str(letters[limit].offset) if len(letters) > limit else None,
            "total": sum(count_dead_letters(logs, queue) for queue in queues),
            "end": end_of_dead_letters(logs, queues),
        }

    @route(
        "POST",
        API + "/dead-letters/{name}",
        record(retried=INTEGER),
        Field("index", "Retry only the job with this index. 0 retries all.", 0),
        Field("consumer", "Retry only the jobs of this client or `$share/GROUP`.", ""),
        Field("position", "Retry only the dead letter with this `position`.", ""),
        scope="shared",
    )
    async def retry_dead_letters(self, name: str, index: int, consumer: str, position: str) -> Json:
        """Give dead letters back to the queue, each for the consumer for which it failed."""
        await self._find_queues(name)
        _check_positions(position)
        count = await self._queues.retry_dead_letters(
            name, index=index or None, consumer=consumer or None, position=position or None
        )
        _check_found(count, position, index)
        return {"retried": count}

    @route(
        "DELETE",
        API + "/dead-letters/{name}",
        record(deleted=INTEGER),
        Field("position", "Delete only the dead letter with this `position`.", ""),
        Field("before", "The `end` of a list. Dead letters that have arrived since then are kept.", ""),
        scope="shared",
    )
    async def delete_dead_letters(self, name: str, position: str, before: str) -> Json:
        """Delete dead letters of a queue or handler."""
        await self._find_queues(name)
        _check_positions(position, before)
        count = await self._queues.delete_dead_letters(name, position=position or None, before=before or None)
        _check_found(count, position)
        return {"deleted": count}

    @route(
        "POST",
        API + "/handler-rejections/{name}",
        record(rejected=BOOLEAN),
        Field("index", "The message's index, from the problem list. 0 is for all that fail.", 0),
        scope="merged",
        merge=_merge_rejections,
    )
    async def reject_waiting_message(self, name: str, index: int) -> Json:
        """Make a dead letter of a message that a handler, a forward or a follower of `bq` keeps retrying.

        `rejected` is false if the worker is busy. It then rejects the message instead of the next retry.
        With the index 0, each waiting message is tried once more, and is rejected if it fails. Those stay
        that fail on a connection or another error of a dependency.
        """
        self._queues._check(writing=True)
        service = self._service
        try:
            if name == BROADCAST_QUEUE and name not in service.handler_queues.by_name():
                broadcast = next(each for each in service.core.services if isinstance(each, BroadcastService))
                return {"rejected": await broadcast.reject(index)}
            if index:
                queue = await self._queues._find_queue(name, only_handlers=True)
                return {"rejected": await reject_message(service.membership, QUEUE + queue, index)}
            queues = await self._queues._find_queues(name, only_handlers=True)
            reject_failing(service.membership, [QUEUE + each for each in queues])
            return {"rejected": False}
        except NotFound as error:
            raise HttpError(404, str(error)) from None  # in a cluster, another node may hold it
