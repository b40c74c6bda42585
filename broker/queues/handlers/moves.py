"""Move the backlog and the dead letters of one handler to another."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from broker.packet.message import Message
from broker.queues.handlers.names import HANDLER_GROUP, handler_filter
from broker.queues.messages import moved_dead_letter, was_appended_to, with_pair, with_stamp
from broker.queues.names import GROUP, QUEUE, dead_log_name
from broker.queues.storage import Log, Logs, Record
from broker.queues.storage.handler_cursor import HandlerCursor
from broker.runtime.timing import sleep
from broker.topic.match import match

Copies = Iterator[tuple[str, Message]]  # each with the name of its new log


async def move_backlog(logs: Logs, source: Log, targets: list[str], switch: Callable[[], None]) -> int:
    """Append the unfinished messages to *targets*, and delete *source*. Return the number of copies.

    A message goes to each target whose filter it matches, or else to the first, which makes it a dead letter.
    *switch* is called when the copy has nearly caught up, and must stop new messages from entering *source*.
    Each page is stored before it is deleted, so an interruption can repeat a message but not lose one.
    """
    cursor = logs.clients.get_cursor(GROUP + HANDLER_GROUP, source.name)
    filters = {name: handler_filter(name) or "" for name in targets}

    def find_targets(record: Record) -> list[str]:
        return [name for name in targets if match(filters[name], record.message.topic_name)] or targets[:1]

    def copy_waiting(record: Record) -> Copies:
        if not isinstance(cursor, HandlerCursor) or cursor.is_unfinished(record):
            for target in find_targets(record):
                if not was_appended_to(record.message, target):
                    yield target, with_stamp(source, record)

    def copy_dead(record: Record) -> Copies:
        queue = find_targets(record)[0].removeprefix(QUEUE)
        yield dead_log_name(queue), with_pair(moved_dead_letter(record, logs.time), "dead-queue", queue)

    for target in targets:
        await logs.define(target)
    await logs.sync_nodes()  # each later message that a target wants goes there directly
    if dead := logs.get(dead_log_name(source.name.removeprefix(QUEUE))):
        await _drain(logs, dead, copy_dead, lambda: None)
    return await _drain(logs, source, copy_waiting, switch)


async def _drain(
    logs: Logs, source: Log, copy: Callable[[Record], Copies], switch: Callable[[], None]
) -> int:
    count = 0
    is_last = False
    while not (is_last or source.deleted):
        page = await source.read(source.oldest)
        is_last = not page or page[-1].offset == source.newest
        if is_last:
            page = [*page, *source.staged]
            switch()
        appends = [
            logs.append([target], each, owned=True) for record in page for target, each in copy(record)
        ]
        for append in appends:
            await append.wait()
        count += len(appends)
        if page:
            await source.trim(page[-1].offset + 1, is_moved=True)
        await sleep(0)
    if not source.deleted:
        await logs.remove(source.name)
    return count
