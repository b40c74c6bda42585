"""Read the dead letters of a queue, and give them back to the consumers for which they failed."""

from __future__ import annotations

import contextlib
from dataclasses import dataclass
from datetime import UTC, datetime

from broker.errors import StoreUnavailable
from broker.locks import KeyedLocks
from broker.packet.message import Message
from broker.queue_storage import Append, Log, Logs, Record
from broker.queues.messages import DEAD_TIME, moved_dead_letter, read_dead_letter, retry_copy
from broker.queues.names import QUEUE, dead_log_name
from broker.store_time import StoreTime

_locks = KeyedLocks()  # by log


@dataclass(frozen=True, slots=True)
class DeadLetter:
    """A message that a consumer could not finish.

    Attributes:
        index: Its index in the queue that it came from.
        consumer: The client, or `$share/<group>`. It is empty in a dead letter of version 0.2.0.
        reason: `rejected`, `maximum_deliveries`, `packet_too_large` or `not_authorized`.
        timestamp: When it became a dead letter.
        message: The message as it was published.
        offset: Its position in the dead-letter queue.
    """

    index: int
    consumer: str
    reason: str
    timestamp: datetime
    message: Message
    offset: int


def _describe(record: Record, queue: str, time: StoreTime) -> DeadLetter | None:
    """Return None for a record that was published to the dead-letter queue, or is another queue's."""
    message, fields = read_dead_letter(record.message)
    index = fields.get("dead-index", "")
    if fields.get("dead-queue") != queue or not (index.isdecimal() and len(index) <= 20):
        return None
    if message.topic_name.startswith(QUEUE):
        message.topic_name = QUEUE + queue
    failed_at = fields.get(DEAD_TIME, "")
    has_moved = failed_at.isdecimal() and len(failed_at) <= 13
    failed_ms = int(failed_at) if has_moved else time.to_unix_ms(record.timestamp_ms)
    timestamp = datetime.fromtimestamp(failed_ms / 1000, UTC)
    consumer = fields.get("dead-consumer", "")
    return DeadLetter(int(index), consumer, fields.get("dead-reason", ""), timestamp, message, record.offset)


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
        letters += filter(None, (_describe(record, queue, log.storage.time) for record in records))
        start = records[-1].offset + 1
    return letters[:limit]


async def retry_dead_letters(logs: Logs, queue: str, index: int | None, consumer: str | None) -> int:
    """Move the matching dead letters back to their queue. Return their number. Raise MqttError.

    A log has no holes, so the records before a match move to the end of the dead-letter queue. Each page is
    stored before it is deleted, so an interruption can repeat a dead letter but not lose one.
    """
    log = await _dead_log(logs, queue)
    if log is None:
        return 0
    cursors = logs.clients.cursors_on([QUEUE + queue])
    unnamed = consumer or (cursors[0].client_name if len(cursors) == 1 else "")

    def make_retry(record: Record) -> Message | None:
        letter = _describe(record, queue, log.storage.time)
        if letter is None or index not in (None, letter.index):
            return None
        name = letter.consumer or unnamed
        return retry_copy(letter.message, name, 0) if name and consumer in (None, name) else None

    async with _locks.lock(log):
        end = log.newest + 1
        start = log.oldest
        count = 0
        while start < end and (records := [each for each in await log.read(start) if each.offset < end]):
            matches = [record.offset for record in records if make_retry(record)]
            start = records[-1].offset + 1
            while matches and log.oldest <= matches[-1] and not log.deleted:
                page = [each for each in await log.read(log.oldest) if each.offset <= matches[-1]]
                await _move_page(logs, log, QUEUE + queue, [(each, make_retry(each)) for each in page])
                if not page or log.oldest <= page[-1].offset:
                    break
            count += len(matches)
        await logs.sync()
        return count


async def _move_page(logs: Logs, log: Log, queue_log: str, page: list[tuple[Record, Message | None]]) -> None:
    appends: list[tuple[int, Append]] = []
    try:
        for record, retry in page:
            name = log.name if retry is None else queue_log
            message = moved_dead_letter(record, log.storage.time) if retry is None else retry
            appends.append((record.offset, logs.append([name], message, owned=retry is None)))
    finally:  # the queue may have refused one
        for _, append in appends:
            await append.wait()
        if appends:
            await log.trim(appends[-1][0] + 1, is_moved=True)
