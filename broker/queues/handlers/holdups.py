"""Show an operator the messages that hold up a handler, and have its workers give them up."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterator, Sequence

from broker.core.forward_backlog import WaitingMessage
from broker.core.service import Name, Problem
from broker.errors import NotFound
from broker.queues.consumer import Member
from broker.queues.handlers.consumer import HandlerConsumer
from broker.queues.membership import Membership
from broker.queues.names import QUEUE
from broker.runtime.diagnostics import quote
from broker.runtime.timing import monotonic, sleep

RECALL_SECONDS = 1.5  # for the worker's answer
RECALL_POLL_SECONDS = 0.02


def find_waiting(member: Member) -> WaitingMessage | None:
    """Return the message that the worker's problem names, if the worker still holds it."""
    held = member.assigned.get(member.report.waiting_offset) if member.report else None
    return None if held is None else WaitingMessage(held.record.offset, held.message.topic_name)


def describe_holdups(membership: Membership, log_name: str) -> Iterator[Problem]:
    queue = Name("queue", log_name.removeprefix(QUEUE))
    for member in membership.members_of(log_name):
        if member.report and (waiting := find_waiting(member)):
            text = (
                f"{member.report.problem}; fix the cause, or make the message on {quote(waiting.topic_name)} "
                f"a dead letter with `pybroker ctl dead {shlex.quote(queue.name)} --reject {waiting.offset}`"
            )
            yield Problem(text, "queues", (Name("topic", waiting.topic_name), queue))
        elif member.report and member.report.problem and not member.report.waiting_offset:
            yield Problem(member.report.problem, "queues", (queue,))


async def wait_for_recall(is_done: Callable[[], bool]) -> None:
    deadline = monotonic() + RECALL_SECONDS
    while not is_done() and monotonic() < deadline:
        await sleep(RECALL_POLL_SECONDS)


async def reject_message(membership: Membership, log_name: str, offset: int) -> bool:
    """Have a worker reject a message. Return False if it has not done so yet. Raise NotFound or Conflict."""
    consumers = (member.consumer for member in membership.members_of(log_name))
    held = next((each.recall(offset) for each in consumers if isinstance(each, HandlerConsumer)), None)
    if held is None:
        raise NotFound(f"no running worker holds message {offset} of {log_name.removeprefix(QUEUE)!r}")
    await wait_for_recall(lambda: not held.is_current)
    return bool(held.error)


def reject_failing(membership: Membership, log_names: Sequence[str]) -> None:
    """Have the workers reject each message so far that fails once more. Raise NotFound."""
    asked = [
        member.consumer.recall_failing(member)
        for log_name in log_names
        for member in membership.members_of(log_name)
        if isinstance(member.consumer, HandlerConsumer)
    ]
    if not any(asked):
        queues = " or ".join(repr(name.removeprefix(QUEUE)) for name in log_names)
        raise NotFound(f"nothing waits to be rejected: no running worker holds messages of {queues}")
