"""Run the handlers of the program that embeds the broker."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Iterator
from itertools import starmap
from math import inf
from typing import TYPE_CHECKING

from broker.app.application import Application
from broker.core.service import Service, SettingsChange
from broker.errors import BrokerError
from broker.queues.handlers.names import EMBEDDED, SHARED, handler_log_name
from broker.queues.names import QUEUE
from broker.queues.service import QueueService
from broker.runtime.threads import call_in_loop, runs_in_other_thread, submit, wait_for_result
from broker.runtime.timing import monotonic, sleep

if TYPE_CHECKING:
    from broker.app.handler import Handler
    from broker.app.runner import Runner
    from broker.app.runners import Runners
    from broker.app.sessions import WorkerLink
    from broker.config import Config
    from broker.queues.handlers.reports import WorkerReport

log = logging.getLogger("broker.handlers")

REPORT_SECONDS = 1.0
DRAIN_POLL_SECONDS = 0.01
LOST = (
    "the handlers have not finished %d messages, and there is no store for them; "
    'to keep them through a stop, pass store="broker.db" or set store.path'
)
SUBSCRIBE_SECONDS = 5.0  # a reload waits this long for a new handler to take over its backlog


class HandlerService(Service):
    """Starts last and stops first, so that a handler can always use the broker.

    The queues are fed from `load` on, so they also get the wills that a start or a stop publishes.
    """

    def __init__(
        self,
        queues: QueueService,
        application: Application,
        publish: Callable[..., Awaitable[object]],
        is_own_request: Callable[[str], bool],
    ) -> None:
        self._is_own_request = is_own_request
        self._queues = queues
        self._core = queues.core
        self._application = application
        self._publish = publish
        self._runners: Runners | None = None
        self._removed: set[str] = set()  # the logs of the handlers that were excluded during this run
        self._is_hurried = False
        self._lost_count = 0  # at the latest stop
        self.waits_for_retries = True  # at a stop without a store

    def log_name(self, handler: Handler) -> str:
        prefix = SHARED if self._core.config.cluster.enabled else EMBEDDED  # every node must feed the queue
        return handler_log_name(prefix, handler.name, handler.topic_filter)

    async def load(self) -> None:
        log_names = self._log_names()
        self._queues.handler_queues.keep_embedded(log_names)  # some may have left since the previous run
        adopt = self._queues.handler_queues.adopt
        for handler in self._application.handlers.values():  # before a new message can overtake the backlog
            await adopt(self.log_name(handler), self._describe(handler), lambda log_name: True)
            self._queues.feed_handler(self.log_name(handler))

    @property
    def runners(self) -> Iterable[Runner]:
        return self._runners or ()

    def _describe(self, handler: Handler) -> WorkerReport:
        return handler.describe(self._application.filters_of(handler.name))

    async def start(self) -> None:
        self._is_hurried = False
        self._lost_count = 0
        self._application.on_added = self._add
        self._application.on_removed = lambda handler: call_in_loop(self._queues.loop, self._remove, handler)
        if self._application.handlers:
            await self._ensure_runners().start(self._application.handlers.values())

    def _ensure_runners(self) -> Runners:
        if self._runners is None:
            from broker.app.calls import Host
            from broker.app.runners import Runners

            host = Host(
                self._subscribe,
                self._describe,
                self._publish,
                self._is_own_request,
                self._report_failure,
                self._core.clock,
                REPORT_SECONDS,
                self._application,
            )
            self._runners = Runners(host)
        return self._runners

    def _add(self, handler: Handler) -> None:
        loop = self._queues.loop
        if loop is not None and runs_in_other_thread(loop):
            wait_for_result(loop, submit(loop, self._add_and_wait(handler)))
        else:
            self._run(handler)

    async def _add_and_wait(self, handler: Handler) -> None:
        """In a cluster, the other nodes feed the handler's queue only once it has subscribed."""
        runner = self._run(handler)
        if self._core.config.cluster.enabled:
            await asyncio.wait([runner.subscribed], timeout=2 * self._core.config.cluster.lease)

    def _run(self, handler: Handler) -> Runner:
        self._queues.feed_handler(self.log_name(handler))
        self._removed.discard(self.log_name(handler))
        return self._ensure_runners().add(handler)

    def _remove(self, handler: Handler) -> None:
        if self._runners is not None:
            self._runners.remove(handler, self._core.config.capacity.grace_time)
            self._removed.add(self.log_name(handler))
            self._queues.handler_queues.keep_embedded(self.log_name(each.handler) for each in self._runners)

    def prepare_settings(self, config: Config) -> SettingsChange:
        async def finish() -> None:
            if self._runners is not None:
                await self._runners.settle(config.capacity.grace_time + SUBSCRIBE_SECONDS)

        return SettingsChange(lambda: None, finish)

    def leftovers(self) -> Iterator[str]:
        for log_name in sorted(self._removed):
            queue = log_name.removeprefix(QUEUE)
            if log_name.startswith(SHARED) and (heir := self._queues.handler_queues.find_heir(log_name)):
                yield (
                    f"the queue {queue} has no handler on this node; about a minute after no node has one, "
                    f"its messages move to {heir.removeprefix(QUEUE)} by themselves"
                )
            elif log_name.startswith(SHARED) and log_name in self._queues.logs:
                yield (
                    f"the queue {queue} has no handler on this node, and goes on filling; once no node has "
                    "one, move its messages with `pybroker ctl move`, or delete the queue"
                )
            elif count := self._queues.handler_queues.count_waiting(log_name):
                yield (
                    f"{count} messages stay in the queue {queue}, which has no handler now; restore that, "
                    "move them with `pybroker ctl move` or broker.queues.move_backlog, or delete the queue"
                )

    def _subscribe(self, handler: Handler) -> WorkerLink:
        from broker.app.local_session import LocalSession

        client_id = f"$handler/{self._core.config.node_name}/{handler.name}"
        return LocalSession(self._queues, client_id, self.log_name(handler))

    def _report_failure(self, name: str, error: BaseException) -> None:
        for observer in self._core.hooks.caller.failure_observers:
            observer(name, error)

    def hurry(self) -> None:
        self._is_hurried = True

    async def stop(self) -> None:
        self._application.on_added = None
        runners = self._runners
        self._runners = None
        if runners is None:
            return
        core = self._core
        if core.journal.has_store or core.config.cluster.enabled:
            await runners.stop(core.config.capacity.grace_time)
            return
        self._queues.close_handler_queues()
        try:
            await self._finish_backlog(runners)
        finally:
            await runners.stop(0)
            self._lost_count = self._count_waiting()
            if self._lost_count:
                log.error(LOST, self._lost_count)

    async def _finish_backlog(self, runners: Runners) -> None:
        """Wait until no message is left, or there has been no progress for the grace time.

        The program may go on publishing, so only two things are progress: a message from before the stop is
        finished, or fewer wait than at any time since.
        """
        grace_time = self._core.config.capacity.grace_time
        ends = {name: self._queues.handler_queues.find_end(name) for name in self._log_names()}
        least = (inf, inf)
        deadline = inf
        report_at = monotonic() + grace_time
        while (waiting := self._count_waiting()) and not self._is_hurried:
            earlier = sum(starmap(self._queues.handler_queues.count_waiting, ends.items()))
            if (earlier, waiting) < least:
                least = (earlier, waiting)
                deadline = monotonic() + grace_time
            if monotonic() >= deadline:
                return
            if monotonic() >= report_at:
                report_at = inf
                log.warning(
                    "the stop waits for handlers to finish %d messages; a second signal ends it", waiting
                )
            await sleep(DRAIN_POLL_SECONDS)
            for runner in runners:
                runner.end_collecting()
            if not self.waits_for_retries and all(
                self.is_idle(each, self.log_name(each.handler)) for each in runners
            ):
                return

    def check_nothing_lost(self) -> None:
        """Raise BrokerError if the latest stop has left messages unfinished, without a store."""
        if self._lost_count:
            raise BrokerError(LOST % self._lost_count)

    def is_idle(self, runner: Runner, log_name: str) -> bool:
        """Return True if the queue has nothing more for a runner in this event loop, except for retries."""
        from broker.queues.handlers.consumer import HandlerConsumer

        for member in self._queues.membership.members_of(log_name):
            if isinstance(member.consumer, HandlerConsumer):
                window = member.consumer.window
                return not runner.is_busy and window.is_settled and window.size == runner.schedule.size
        return not (runner.is_busy or self._queues.handler_queues.count_waiting(log_name))

    def _log_names(self) -> list[str]:
        return [self.log_name(handler) for handler in self._application.handlers.values()]

    def _count_waiting(self) -> int:
        return sum(map(self._queues.handler_queues.count_waiting, self._log_names()))
