"""Hold delayed jobs until they are due.

A job waits in one of the logs `$queue/@delay/N`, where N is a power of two. It leaves after N seconds, for
its queue or for the log that fits the rest of its delay. Each log is thus in order of time, and only its
first record needs attention. `waiting_jobs.py` knows which queues the jobs are waiting for.

The broker reads these logs as the group `@delay`, so in a cluster any node can continue the work.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Coroutine, Iterator
from contextlib import suppress
from typing import Any

from broker.errors import BrokerError, StoreUnavailable
from broker.queues.consumer import Assignment, ConsumerContext, Member
from broker.queues.feed import Feed
from broker.queues.membership import Membership
from broker.queues.messages import delayed, read_delayed
from broker.queues.names import DELAYS, ReadOptions, Target, delay_log_name
from broker.queues.storage import Log
from broker.queues.waiting_jobs import WaitingJobs
from broker.runtime.futures import cancel_and_wait, start_task
from broker.runtime.timing import sleep

GROUP_NAME = "@delay"
MOVES_PER_TURN = 100
HOLD_SECONDS = 10.0  # then a waiting job is taken anew, since a failed node may have left an earlier one


class DelayFeed(Feed):
    """Reads one of the logs."""

    def __init__(self) -> None:
        super().__init__(GROUP_NAME)
        self.changed = asyncio.Event()

    def notify(self) -> None:
        self.changed.set()


class Delays:
    def __init__(self, context: ConsumerContext, membership: Membership, waiting_jobs: WaitingJobs) -> None:
        self._context = context
        self._membership = membership
        self._waiting_jobs = waiting_jobs
        self._movers: dict[str, asyncio.Task[None]] = {}  # by log name
        self._swept = asyncio.Event()
        self._is_trimming = False

    async def stop(self) -> None:
        await cancel_and_wait(self._movers.values())

    def sweep(self) -> Iterator[Coroutine[Any, Any, None]]:
        """Let the movers look at the time, and start one for each log that has none."""
        self._swept.set()
        self._swept = asyncio.Event()
        self._waiting_jobs.reservations.expire(self._context.logs.time.now())
        logs = [log for log in self._context.logs.under(DELAYS).values() if log.oldest <= log.newest]
        for log in logs:
            if log.name not in self._movers or self._movers[log.name].done():
                self._movers[log.name] = start_task(self._run_mover(log.name))
        if logs and not self._is_trimming:
            self._is_trimming = True
            yield self._trim(logs)

    async def _trim(self, logs: list[Log]) -> None:
        try:
            for log in logs:
                unread = self._context.logs.clients.first_unread(log)
                if unread is not None and unread.offset > log.oldest:
                    with suppress(StoreUnavailable):
                        await log.trim(unread.offset)
            await self._waiting_jobs.update()
        finally:
            self._is_trimming = False

    async def _run_mover(self, log_name: str) -> None:
        feed = DelayFeed()
        member = Member(Target(log_name, group=GROUP_NAME), GROUP_NAME, feed.wake, is_internal=True)
        try:
            (options,) = await self._membership.prepare(feed, [member.target], ReadOptions(in_flight=256))
            self._membership.join(feed, [(member, options)])
            while True:
                await self._move_some(feed, float(log_name.removeprefix(DELAYS)))
        except BrokerError as error:  # the next sweep starts it again
            text = "delayed jobs have to wait: %s"
            self._context.warnings.log(logging.WARNING, "delays", "", text, error)
        finally:
            self._membership.leave(member)

    async def _move_some(self, feed: DelayFeed, seconds: float) -> None:
        core = self._context.core
        for _ in range(MOVES_PER_TURN):
            feed.changed.clear()
            assignment = feed.take()
            if assignment is None:
                await feed.changed.wait()
                return
            message, due, log_names = read_delayed(assignment.record.message)
            leaves_at = min(due, assignment.record.timestamp_ms / 1000 + seconds)
            if not await self._wait(assignment, leaves_at):
                continue
            index = self._waiting_jobs.index(assignment.consumer.log)
            log_names = index.without_deleted(assignment.record.offset, log_names)
            if not log_names:
                assignment.consumer.ack(assignment)
                continue
            core.journal.check_writable()
            remaining = due - core.store_time.now()
            if remaining > 0:
                message = delayed(message, due, log_names)
                log_names = [delay_log_name(remaining)]
                self._waiting_jobs.reserve(message)
            assignment.consumer.move(assignment, log_names, message)
        await sleep(0)

    async def _wait(self, assignment: Assignment, until: float) -> bool:
        """Return True when the record may leave, by store time *until*. Return False if it was given back."""
        core = self._context.core
        give_up_at = core.clock() + HOLD_SECONDS
        index = self._waiting_jobs.index(assignment.consumer.log)
        while assignment.is_current:
            await index.catch_up()  # a later record may delete this one
            if core.store_time.now() >= until or assignment.record.offset <= index.clear_until:
                break
            if core.clock() >= give_up_at:
                assignment.consumer.release(assignment)
            else:
                await self._swept.wait()
        return assignment.is_current
