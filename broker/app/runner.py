"""Run one handler: read its messages into a `Schedule`, start the calls that it allows, and watch them."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextvars import copy_context
from dataclasses import dataclass, replace
from functools import partial

from broker.app.automatic.policy import AutomaticPolicy
from broker.app.calls import MAX_HANGING_CALLS, Calls, Host
from broker.app.failures import FailureLog
from broker.app.handler import Handler
from broker.app.places import count_requests
from broker.app.policy import DeadLetterPolicy, FailurePolicy, Holdup, WaitPolicy
from broker.app.reporter import Reporter
from broker.app.schedule import Item, Schedule
from broker.app.timers import Timers
from broker.config.schema import Default
from broker.errors import BrokerError
from broker.queues.handlers.reports import HANGING_SECONDS
from broker.queues.storage.lanes import UNORDERED
from broker.runtime.diagnostics import LogLimiter, quote
from broker.runtime.futures import cancel_and_wait, fail, resolve, start_task
from broker.runtime.threads import call_in_loop
from broker.runtime.timing import monotonic, sleep

log = logging.getLogger("broker.handlers")

RESUBSCRIBE_SECONDS = 2.0
LAST_REPORT_SECONDS = 1.0
COLLECT = "collect"
POLICIES: dict[str, Callable[[Handler, FailureLog, Schedule], FailurePolicy]] = {
    "wait": WaitPolicy,
    "dead_letter": DeadLetterPolicy,
    "auto": AutomaticPolicy,
}


@dataclass(eq=False, slots=True)
class Running:
    items: list[Item]
    started_at: float  # on the broker's clock
    is_probe: bool
    request_count: int = 0  # that it is waiting for


def _has_leftovers(running: Running) -> bool:
    """Return True if messages of a call that has ended are still in their lanes."""
    return any(lane.deliveries and lane.deliveries[0] is each for lane, each in running.items)


class Runner:
    """Subscribes once its *predecessors* have ended, and calls the handler between `resume` and `stop`.

    Attributes:
        subscribed: Gets the outcome of the first attempt to subscribe.
        last_call_at: When the latest call began, in real time.
    """

    def __init__(
        self, handler: Handler, host: Host, suspects: asyncio.Lock, predecessors: list[asyncio.Task[None]]
    ) -> None:
        self.handler = handler
        self._host = host
        self._loop = asyncio.get_running_loop()
        self._context = copy_context()  # each call gets a copy, so none sees what another has set
        self._warnings = LogLimiter(log)
        self.timers = Timers(host.clock)
        failures = FailureLog(handler.name, host.on_failure)
        self.schedule = Schedule(handler, self.timers, self._start_calls)
        self._policy = POLICIES[handler.options.policy](handler, failures, self.schedule)
        self.schedule.observer = self._policy
        self._reporter = Reporter(host.describe(handler), suspects)
        self._calls = Calls(
            handler, host, self.schedule, self._policy, self._reporter, self.timers, self._is_ending
        )
        self._running: dict[Running, asyncio.Task[None]] = {}
        self._hanging: dict[Running, None] = {}
        self._requesting: set[Running] = set()
        self._has_work = asyncio.Event()
        self._is_paused = True
        self.last_call_at = 0.0
        self.subscribed: asyncio.Future[None] = self._loop.create_future()
        self._reader = start_task(self._read(predecessors))
        self._watcher = start_task(self._watch())

    @property
    def is_calling(self) -> bool:
        return bool(self._running)

    @property
    def is_busy(self) -> bool:
        """False if every message that has been read is finished, or waits for a retry."""
        return bool(self._running) or self.schedule.has_ready

    def resume(self) -> None:
        self._is_paused = False
        self._start_calls()

    def end_collecting(self) -> None:
        """Start a batch that is waiting for more messages."""
        self._start_calls(has_collected=True)

    def pause(self) -> None:
        self._is_paused = True

    async def stop(self, deadline: float) -> None:
        """Let the calls in progress finish until the loop's time is *deadline*, and give back the rest."""
        self.pause()
        try:
            await cancel_and_wait([self._reader, self._watcher])
            if self._running:
                await asyncio.wait(self._running.values(), timeout=max(0, deadline - self._loop.time()))
        finally:
            if count := sum(len(each.items) for each in self._running):
                text = "handler %s was still busy with %d messages at the stop; they stay in its queue"
                log.warning(text, self.handler.name, count)
            await cancel_and_wait(list(self._running.values()))
            self._calls.threads.stop()
            self.timers.cancel_all()
            await self._reporter.send(patience=LAST_REPORT_SECONDS)
            for delivery in self.schedule.deliveries():
                delivery.give_back()
            await self._close_session()

    def _is_ending(self) -> bool:
        """Return True during a stop, or while `asyncio.run` cancels all tasks."""
        return self._reader.done() or self._reader.cancelling() > 0

    # ---- reading

    async def _read(self, predecessors: list[asyncio.Task[None]]) -> None:
        if predecessors:
            await asyncio.wait(predecessors)
        while True:
            try:
                session = self._reporter.session = self._host.subscribe(self.handler)
                await session.open(replace(self._reporter.options))
                resolve(self.subscribed)
                while deliveries := await session.receive():
                    for delivery in deliveries:
                        self.schedule.add(delivery)
                    if self._hanging:
                        self._cancel_recalled()
                    self._has_work.set()
                    self._start_calls()
                return
            except BrokerError as error:
                if self.subscribed.done() or not self._is_paused:
                    text = "handler %s cannot read its queue, and keeps trying: %s"
                    self._warnings.log(logging.ERROR, "read", "", text, self.handler.name, error)
                fail(self.subscribed, error)
            await self._close_session()
            await sleep(RESUBSCRIBE_SECONDS)

    async def _close_session(self) -> None:
        if self._reporter.session is not None:
            await self._reporter.session.close()
            self._reporter.session = None

    # ---- calling

    def _count_places(self) -> int:
        limit = self.handler.options.concurrency
        if isinstance(limit, Default):  # a limit that was asked for may protect something
            waiting = self._hanging.keys() | self._requesting if self._requesting else self._hanging
            return limit + min(len(waiting), MAX_HANGING_CALLS)
        return limit

    def _count_requests(self, running: Running, change: int) -> None:
        running.request_count += change
        if running.request_count and running in self._running:
            self._requesting.add(running)
            self._start_calls()
        else:
            self._requesting.discard(running)

    def _start_calls(self, has_collected: bool = False) -> None:
        schedule = self.schedule
        limit = self._count_places()
        size = schedule.batch.limit
        while schedule.has_ready and len(self._running) < limit and not self._is_paused:
            if size > 1 and not has_collected and not schedule.can_fill(size):
                if COLLECT not in self.timers:
                    self.timers.start(COLLECT, self.handler.options.batch_wait, self.end_collecting)
                return
            if items := schedule.take():
                running = Running(items, self._host.clock(), schedule.outage.is_suspended)
                self.last_call_at = monotonic()
                self._running[running] = start_task(self._run(running), context=self._context.copy())

    async def _run(self, running: Running) -> None:
        if not self.handler.function.is_coroutine:
            count_requests.set(partial(call_in_loop, self._loop, self._count_requests, running))
        deliveries = [delivery for _, delivery in running.items]
        lanes = dict.fromkeys(lane for lane, _ in running.items)
        if deliveries[0].crashes and self.handler.options.batch:
            text = (
                "the process ended during a call of handler %s, whose messages are tried in smaller batches"
            )
            self._warnings.log(logging.WARNING, "crash", "", text, self.handler.name)
        try:
            if self._reporter.must_announce(deliveries):
                async with self._reporter.announce(deliveries):
                    await self._calls.handle(running.items, running.is_probe)
                if _has_leftovers(running):  # they have crashed nothing
                    await self._reporter.send()
            else:
                await self._calls.handle(running.items, running.is_probe)
        except asyncio.CancelledError:
            if self._is_ending():  # otherwise an operator has rejected its message, just after the call
                raise
        finally:
            del self._running[running]
            self._hanging.pop(running, None)
            self._requesting.discard(running)
        for lane in lanes:
            self.schedule.release(lane)
        if running.is_probe and not any(lane.is_stalled for lane in lanes):
            self.schedule.outage.repeat_probe()
        self._start_calls(has_collected=_has_leftovers(running))

    def _cancel_recalled(self) -> None:
        """End each hanging call that has a message which an operator has rejected."""
        for running in self._hanging:
            task = self._running[running]
            if not task.cancelling() and any(delivery.is_recalled for _, delivery in running.items):
                task.cancel()

    # ---- watching

    async def _watch(self) -> None:
        while True:
            await self._has_work.wait()
            await sleep(self._host.report_seconds)
            if not self.schedule.size:
                self._has_work.clear()
            await self.check()

    async def check(self) -> None:
        """Look for hanging calls, and report to the broker."""
        now = self._host.clock()
        for running in self._running:
            began_at = max(running.started_at, running.items[0][0].tried_alone_at)  # it may be looking ahead
            if now - began_at >= HANGING_SECONDS and running not in self._hanging:
                self._hanging[running] = None
                self._warnings.log(
                    logging.WARNING, "hanging", running.items[0][0].name, "%s", self._describe(running)
                )
        holdup = self._policy.find_holdup() or Holdup("")
        if (hanging := next(iter(self._hanging), None)) and not self.schedule.outage.is_confirmed:
            holdup = Holdup(self._describe(hanging), hanging.items[0][1].offset)
        self._reporter.pending.problem = holdup.problem
        self._reporter.pending.waiting_offset = holdup.offset
        self._reporter.pending.searched_offset = self._policy.find_searched_offset()
        if self._hanging:
            self._cancel_recalled()
            self._start_calls()
        await self._reporter.send()

    def _describe(self, hanging: Running) -> str:
        options = self.handler.options
        topics = {delivery.message.topic_name for _, delivery in hanging.items}
        first = quote(hanging.items[0][1].message.topic_name)
        subject = f"the message on {first}"
        if len(hanging.items) > 1:
            subject = f"a batch of {len(hanging.items)} messages, the first on {first},"
        if len(self._hanging) >= self._count_places():
            effect = f"all topics wait, because no other call can start (concurrency={options.concurrency})"
        else:
            effect = "that topic waits" if len(topics) == 1 else f"its {len(topics)} topics wait"
            if options.order == (UNORDERED,):
                effect = "other messages go on"
            elif options.order is not None:
                effect += ", with those that share the order"
        advice = "set a limit with @broker.on(..., timeout=...)"
        if options.timeout is not None:
            advice = f"its timeout is {options.timeout:g} s"
        return (
            f"handler {self.handler.name} has been busy with {subject} for over {HANGING_SECONDS:g} s, "
            f"and {effect}; {advice}"
        )
