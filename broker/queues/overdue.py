"""Apply `queues.ack_wait` to the MQTT members of a group.

A job that was pushed to a client cannot be recalled, only offered to another member as well. So the clock
runs only for the oldest job that a member holds, and nothing is repeated unless somebody can take it over.
"""

from __future__ import annotations

from broker.queues.consumer import BaseConsumer, ConsumerContext, Member
from broker.runtime.diagnostics import quote

MAX_PATIENCE_FACTOR = 20  # long jobs stretch the default `ack_wait` by up to this much
LONG_HOLD_SECONDS = 300.0  # a job that has no time limit is reported after this
RETRY_STALLED_AFTER_WAITS = 10  # then a stalled member gets one job, in case it has only lost the others


def check_members(context: ConsumerContext, consumer: BaseConsumer, now: float) -> None:
    if consumer.count_workers() == 1:
        _open_window(next(iter(consumer.members)), now)
    overdue = {}
    for member in consumer.members:
        progress = None if member.report else member.progress  # a handler reports its own long calls
        if progress is not None and (member.assigned or progress.is_stalled):
            wait = _allowed_seconds(context, consumer, member)
            if wait and now - progress.oldest_since >= wait:
                overdue[member] = (progress, wait)
            elif not wait and member.assigned and now - progress.oldest_since >= LONG_HOLD_SECONDS:
                _warn(context, consumer, member, now - progress.oldest_since, "it has no ack_wait")
    if not overdue:
        return
    has_successor = consumer.count_workers() > len(consumer.members) or any(
        member not in overdue and _is_working(member) for member in consumer.members
    )
    for member, (progress, wait) in overdue.items():
        waits = int((now - progress.oldest_since) // wait)
        if member.assigned:
            outcome = "it is offered to the other members of its group (queues.ack_wait)"
            if consumer.is_held_back(member):
                outcome += ". If it collects jobs before it answers, subscribe with the option in-flight"
            _warn(context, consumer, member, now - progress.oldest_since, outcome)
        if member.assigned and now - progress.answered_at < wait:  # it goes on with its other jobs
            consumer.withdraw([next(iter(member.assigned.values()))])
            progress.oldest_since = now
        elif not has_successor:
            consumer.reclaim(member)
            progress.extra_jobs = max(waits, progress.extra_jobs)
        elif member.assigned:
            held = list(member.assigned.values())
            progress.withdrawn += held
            progress.is_stalled = True
            progress.extra_jobs = 0
            consumer.withdraw(held)
        elif waits >= RETRY_STALLED_AFTER_WAITS:
            progress.extra_jobs = 1
            member.wake(member)


def _open_window(member: Member, now: float) -> None:
    """Double the window of a group's only member for each second of silence: it may be collecting a batch.

    The growth is gradual, so that a worker that is merely slow leaves jobs for those that join soon.
    """
    progress = member.progress
    if progress is not None and member.assigned:
        seconds = int(min(now - progress.oldest_since, member.window.bit_length()))
        progress.extra_jobs = max(progress.extra_jobs, 2 ** max(seconds, 0) - 1)


def _allowed_seconds(context: ConsumerContext, consumer: BaseConsumer, member: Member) -> float:
    if member.requested_ack_wait is not None:
        return member.requested_ack_wait
    ack_wait = context.core.config.queues.ack_wait
    # Each attempt gets twice the time, so that a job that is merely long neither occupies all workers nor is
    # taken for a poison job.
    failures = context.attempts.get(consumer.cursor, next(iter(member.assigned), 0)).failures
    wanted = max(2 * consumer.longest_job_seconds, ack_wait * (1 << min(failures, MAX_PATIENCE_FACTOR)))
    return min(wanted, MAX_PATIENCE_FACTOR * ack_wait)


def _is_working(member: Member) -> bool:
    is_stalled = member.progress is not None and member.progress.is_stalled
    return not (is_stalled or member.is_draining) and member.may_read(member.target.log_name)


def _warn(
    context: ConsumerContext, consumer: BaseConsumer, member: Member, seconds: float, outcome: str
) -> None:
    job = f"message {next(iter(member.assigned))} of {consumer.log.name}"
    text = f"client {quote(member.client_id)} has not answered {job} for {seconds:.0f} s; {outcome}"
    context.report("overdue", consumer.log.name, text, client_id=member.client_id)
