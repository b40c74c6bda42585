"""Move the backlog and the dead letters of one handler to another."""

from __future__ import annotations

from collections.abc import Callable

from broker.packet.message import Message
from broker.queues.handler_names import HANDLER_GROUP
from broker.queues.messages import moved_dead_letter, was_appended_to, with_pair, with_stamp
from broker.queues.names import GROUP, QUEUE, dead_log_name
from broker.queues.storage import Log, Logs, Record
from broker.queues.storage.handler_cursor import HandlerCursor
from broker.runtime.timing import sleep


async def move_backlog(logs: Logs, source: Log, target: str, switch: Callable[[], None]) -> int:
    """Append the unfinished messages to the log *target*, and delete *source*. Return their number.

    *switch* is called when the copy has nearly caught up, and must stop new messages from entering *source*.
    Each page is stored before it is deleted, so an interruption can repeat a message but not lose one.
    """
    cursor = logs.clients.get_cursor(GROUP + HANDLER_GROUP, source.name)
    queue = target.removeprefix(QUEUE)

    def copy_waiting(record: Record) -> Message | None:
        if isinstance(cursor, HandlerCursor) and not cursor.is_unfinished(record):
            return None
        return None if was_appended_to(record.message, target) else with_stamp(source, record)

    def copy_dead(record: Record) -> Message:
        return with_pair(moved_dead_letter(record, logs.time), "dead-queue", queue)

    await logs.define(target)
    if dead := logs.get(dead_log_name(source.name.removeprefix(QUEUE))):
        await _drain(logs, dead, dead_log_name(queue), copy_dead, lambda: None)
    return await _drain(logs, source, target, copy_waiting, switch)


async def _drain(
    logs: Logs, source: Log, target: str, copy: Callable[[Record], Message | None], switch: Callable[[], None]
) -> int:
    count = 0
    is_last = False
    while not (is_last or source.deleted):
        page = await source.read(source.oldest)
        is_last = not page or page[-1].offset == source.newest
        if is_last:
            page = [*page, *source.staged]
            switch()
        appends = [logs.append([target], each, owned=True) for each in map(copy, page) if each is not None]
        for append in appends:
            await append.wait()
        count += len(appends)
        if page:
            await source.trim(page[-1].offset + 1, is_moved=True)
        await sleep(0)
    if not source.deleted:
        await logs.remove(source.name)
    return count
