"""Read the dead letters of a queue, give them back to the consumers for which they failed, or delete them.

A *position* is `EPOCH-OFFSET` of a record in a dead-letter queue. Unlike a job's index or a bare offset, it
never names another letter, even after a queue has been deleted and made again. A letter keeps its
position, and so its place in the order, whatever happens to the others; see `storage/removed.py`.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import AsyncIterator, Iterable
from dataclasses import dataclass
from datetime import UTC, datetime

from broker.errors import Conflict, QuotaExceeded, StoreUnavailable
from broker.packet.message import Message
from broker.queues.handlers.names import DEAD_SUFFIX, handler_filter
from broker.queues.messages import (
    DEAD_ERROR,
    DEAD_TIME,
    STAMP,
    read_dead_letter,
    retry_copy,
    without_pairs,
)
from broker.queues.names import QUEUE, dead_log_name
from broker.queues.storage import Append, Cursor, Log, Logs, Record
from broker.queues.storage.generations import Origin
from broker.queues.storage.policy import Unread
from broker.runtime.diagnostics import quote
from broker.runtime.timing import sleep

POSITION = re.compile(r"[^,]+-[0-9]{1,18}")
NO_POSITION = "0-0"  # is in no queue


@dataclass(frozen=True, slots=True)
class DeadLetter:
    """A message that a consumer could not finish.

    Attributes:
        index: Its index in the queue that it came from.
        consumer: The client, or `$share/<group>`. It is empty in a dead letter of version 0.2.0.
        reason: `rejected`, `maximum_deliveries`, `packet_too_large`, `not_authorized` or `hook_failed`.
        timestamp: When it became a dead letter.
        message: The message as it was published, but without an expiry.
        offset: Its offset in the dead-letter queue.
        error: The exception of a handler, or the Reason String of a consumer's refusal.
        position: Selects this letter and no other. Retrying or deleting other letters does not change it.
    """

    index: int
    consumer: str
    reason: str
    timestamp: datetime
    message: Message
    offset: int
    error: str = ""
    position: str = ""


def check_positions(position: str | None, before: str | None = None) -> None:
    """Raise ValueError unless the arguments are None or well-formed. *before* may be a list with commas."""
    if position is not None and before is not None:
        raise ValueError("pass either position or before")
    given = [position] if before is None else before.split(",")
    for each in given:
        if each is not None and not POSITION.fullmatch(each):
            raise ValueError(f"expected the position of a dead letter, got {quote(each)}")


def _position(log: Log, offset: int) -> str:
    return f"{log.epoch}-{offset}"


def _find_offset(log: Log, positions: str) -> int:
    """Return the offset of the position that is in this log, or 0."""
    for position in positions.split(","):
        epoch, _, offset = position.rpartition("-")
        if epoch == log.epoch:
            return int(offset)
    return 0


def _describe(record: Record, queue: str, log: Log) -> DeadLetter | None:
    """Return None for a record that was published to the dead-letter queue, or is another queue's."""
    message, fields = read_dead_letter(record.message)
    index = fields.get("dead-index", "")
    if fields.get("dead-queue") != queue or not (index.isdecimal() and len(index) <= 20):
        return None
    if message.topic_name.startswith(QUEUE):
        message.topic_name = QUEUE + queue
    failed_at = fields.get(DEAD_TIME, "")
    has_moved = failed_at.isdecimal() and len(failed_at) <= 13
    failed_ms = int(failed_at) if has_moved else log.storage.time.to_unix_ms(record.timestamp_ms)
    timestamp = datetime.fromtimestamp(failed_ms / 1000, UTC)
    consumer = fields.get("dead-consumer", "")
    return DeadLetter(
        int(index),
        consumer,
        fields.get("dead-reason", ""),
        timestamp,
        without_pairs(message, STAMP),
        record.offset,
        fields.get(DEAD_ERROR, ""),
        _position(log, record.offset),
    )


def _origin(letter: DeadLetter, cursor: Cursor) -> Origin | None:
    """Return None if the letter's index may be that of a deleted queue, or of another handler's queue."""
    log = cursor.log
    defined_ms = int(log.storage.time.to_unix(log.defined_at) * 1000)
    if handler_filter(log.name) or round(letter.timestamp.timestamp() * 1000) < defined_ms:
        return None
    return Origin(letter.index, cursor.generation)


async def _dead_log(logs: Logs, queue: str) -> Log | None:
    """Return the dead-letter queue, once the jobs that have failed so far can be read from it."""
    log = logs.get(dead_log_name(queue))
    if log is not None and log.staged_newest > log.newest:
        with contextlib.suppress(StoreUnavailable):  # the stored ones are still readable
            await logs.sync()
    return log


async def read_dead_letters(logs: Logs, queue: str, start: int, limit: int) -> list[DeadLetter]:
    """Return up to *limit* dead letters, from offset *start* of the dead-letter queue."""
    log = await _dead_log(logs, queue)
    letters: list[DeadLetter] = []
    while log is not None and len(letters) < limit and (records := await log.read(start)):
        letters += filter(None, (_describe(record, queue, log) for record in records))
        start = records[-1].offset + 1
    return letters[:limit]


async def _find_record(log: Log, position: str) -> Record | None:
    if (offset := _find_offset(log, position)) < log.oldest:
        return None
    return next((each for each in await log.read(offset, 1) if _position(log, each.offset) == position), None)


async def find_dead_letter(logs: Logs, queue: str, position: str) -> DeadLetter | None:
    """Return the dead letter at *position*, or None if this queue has none there."""
    log = await _dead_log(logs, queue)
    if log is None or (record := await _find_record(log, position)) is None:
        return None
    return _describe(record, queue, log)


async def find_origin(log: Log) -> str | None:
    """Return the queue whose dead letters *log* holds. Its name may be longer than that of *log* shows."""
    if not log.name.endswith(DEAD_SUFFIX):
        return None
    for record in await log.read(log.removed.offsets.advance(log.oldest)):
        queue = read_dead_letter(record.message)[1].get("dead-queue")
        if queue and dead_log_name(queue) == log.name:
            return queue
    return None


def end_of_dead_letters(logs: Logs, queues: Iterable[str]) -> str:
    """Return the positions that the next dead letters of these queues will get, joined by commas."""
    found = (logs.get(dead_log_name(queue)) for queue in queues)
    return ",".join(_position(log, log.newest + 1) for log in found if log is not None) or NO_POSITION


def count_dead_letters(logs: Logs, queue: str) -> int:
    """Return the number of records in the dead-letter queue."""
    log = logs.get(dead_log_name(queue))
    return 0 if log is None or log.name == QUEUE + queue else log.count


async def delete_dead_letters(logs: Logs, queue: str, before: str | None) -> int:
    """Delete all dead letters, or those before a position. Return their number.

    This needs no room, so it works on a full disk.
    """
    log = logs.get(dead_log_name(queue))
    if log is None:
        return 0
    oldest = log.oldest
    removed = log.removed.offsets
    end = log.newest + 1
    if before is not None:
        end = min(end, _find_offset(log, before))
    if end > oldest:
        await log.trim(removed.advance(end), is_moved=True)  # so it is not reported as a loss
    return removed.count_outside(oldest, log.oldest)


async def delete_dead_letter(logs: Logs, queue: str, position: str) -> bool:
    """Delete one dead letter. Return False if this queue has none at *position*. Raise MqttError."""
    async with logs.claim(QUEUE + queue):
        log = await _dead_log(logs, queue)
        if log is None or (record := await _find_record(log, position)) is None:
            return False
        if _describe(record, queue, log) is None:
            return False
        await log.remove([record], logs.save_removed)
        await logs.sync()
        return True


async def retry_dead_letters(
    logs: Logs, queue: str, index: int | None, consumer: str | None, position: str | None
) -> int:
    """Move the matching dead letters back to their queue. Return their number. Raise MqttError.

    Each page is stored before it is removed, so an interruption can repeat a dead letter but not lose one.
    """
    async with logs.claim(QUEUE + queue):
        log = await _dead_log(logs, queue)
        if log is None:
            return 0
        retry = DeadLetterRetry(logs, log, queue, index, consumer, position)
        try:
            await retry.run()
        except (Conflict, QuotaExceeded) as error:
            text = f"moved {retry.count} dead letters back and kept the others: {error}"
            raise type(error)(text) from None
        finally:
            await logs.sync()
        return retry.count


class DeadLetterRetry:
    """One pass over a dead-letter queue. It moves a job only if its consumer can receive it."""

    def __init__(
        self, logs: Logs, log: Log, queue: str, index: int | None, consumer: str | None, position: str | None
    ) -> None:
        self._logs = logs
        self._log = log
        self._queue = queue
        self._index = index
        self._consumer = consumer
        self._position = position
        self._cursors = {cursor.client_name: cursor for cursor in logs.clients.cursors_on([QUEUE + queue])}
        self._unnamed = consumer or (next(iter(self._cursors)) if len(self._cursors) == 1 else "")
        self._deleted_consumer = ""
        self._unread: Unread | None = None  # of the slowest consumer that gets a job back
        self._measured: set[str] = set()  # a consumer only advances, and finding its place scans its window
        self.count = 0

    async def run(self) -> None:
        async for page in self._read_pages():
            await self._move_page(page)
        if self._deleted_consumer:
            remedy = (
                "start its handler" if handler_filter(QUEUE + self._queue) else "subscribe with that name"
            )
            raise Conflict(
                f"{quote(self._deleted_consumer)} is no longer a consumer of the queue {quote(self._queue)}; "
                f"{remedy}, and retry again"
            )

    async def _read_pages(self) -> AsyncIterator[list[Record]]:
        """Yield the records that may match. Those that are added meanwhile are left alone."""
        log = self._log
        if self._position is not None:
            if record := await _find_record(log, self._position):
                yield [record]
            return
        start = log.oldest
        end = log.newest + 1
        while start < end and (page := [each for each in await log.read(start) if each.offset < end]):
            yield page
            start = page[-1].offset + 1
            await sleep(0)  # without a store, nothing else waits

    def _make_retry(self, record: Record) -> Message | None:
        """Return the copy for the queue and note its consumer. Return None for a record that stays."""
        letter = _describe(record, self._queue, self._log)
        if letter is None or self._index not in (None, letter.index):
            return None
        name = letter.consumer or self._unnamed
        if not name or self._consumer not in (None, name):
            return None
        if name not in self._cursors:  # every other consumer would skip the copy
            self._deleted_consumer = name
            return None
        if name not in self._measured:
            self._measured.add(name)
            unread = Unread(self._cursors[name].ack_floor + 1, name)
            self._unread = min(unread, self._unread or unread)
        stamped, _ = read_dead_letter(record.message)
        origin = _origin(letter, self._cursors[name])
        return retry_copy(stamped.with_(topic_name=letter.message.topic_name), name, 0, origin)

    async def _move_page(self, page: list[Record]) -> None:
        """Move the matches that fit. Room is checked first, because a cluster refuses an append too late."""
        target = self._logs.get(QUEUE + self._queue)
        moves: list[tuple[Record, Message]] = []
        size = 0
        try:
            for record in page:
                if (retry := self._make_retry(record)) is None:
                    continue
                size += record.size
                if target is not None and self._unread is not None:
                    target.check_room_after(self._unread, len(moves) + 1, size)
                moves.append((record, retry))
        finally:
            await self._move(moves)

    async def _move(self, moves: list[tuple[Record, Message]]) -> None:
        appends: list[tuple[Record, Append]] = []
        try:
            for record, retry in moves:
                appends.append((record, self._logs.append([QUEUE + self._queue], retry)))
        finally:  # the queue may have refused one
            await self._remove_originals(appends)

    async def _remove_originals(self, appends: list[tuple[Record, Append]]) -> None:
        """Remove the dead letters, up to the first whose copy is not stored."""
        stored: list[Record] = []
        try:
            for record, append in appends:
                await append.wait()
                stored.append(record)
        finally:
            self.count += len(stored)
            if stored:
                await self._log.remove(stored, self._logs.save_removed)
