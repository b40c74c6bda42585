"""Run the handlers of the program that embeds the broker."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

from broker.app.application import Application
from broker.core.service import Service
from broker.queues.handler_names import EMBEDDED, HANDLER_GROUP, SHARED, handler_log_name
from broker.queues.names import ReadOptions
from broker.queues.service import QueueService
from broker.runtime.threads import runs_in_other_thread, submit, wait_for_result
from broker.runtime.timing import monotonic, sleep

if TYPE_CHECKING:
    from broker.app.handler import Handler
    from broker.app.runner import Runner
    from broker.app.runners import Runners
    from broker.queues.local import QueueSession

log = logging.getLogger("broker.handlers")

WINDOW_MESSAGES = 10_000  # read ahead of a topic that is slow or failing
DRAIN_POLL_SECONDS = 0.01


class HandlerService(Service):
    """Starts last and stops first, so that a handler can always use the broker.

    The queues are fed from `load` on, so they also get the wills that a start or a stop publishes.
    """

    def __init__(
        self, queues: QueueService, application: Application, publish: Callable[..., Awaitable[object]]
    ) -> None:
        self._queues = queues
        self._core = queues.core
        self._application = application
        self._publish = publish
        self._runners: Runners | None = None

    def _log_name(self, handler: Handler) -> str:
        prefix = SHARED if self._core.config.cluster.enabled else EMBEDDED  # every node must feed the queue
        return handler_log_name(prefix, handler.name, handler.topic_filter)

    async def load(self) -> None:
        for handler in self._application.handlers.values():
            self._queues.feed_handler(self._log_name(handler))

    async def start(self) -> None:
        self._application.on_added = self._add
        if self._application.handlers:
            await self._ensure_runners().start(self._application.handlers.values())

    def _ensure_runners(self) -> Runners:
        if self._runners is None:
            from broker.app.runner import Host
            from broker.app.runners import Runners

            self._runners = Runners(Host(self._subscribe, self._publish, self._report_failure))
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
        self._queues.feed_handler(self._log_name(handler))
        return self._ensure_runners().add(handler)

    def _subscribe(self, handler: Handler) -> QueueSession:
        from broker.queues.local import LocalFeed, QueueSession

        client_id = f"$handler/{self._core.config.node_name}/{handler.name}"
        feed = LocalFeed(self._queues, client_id, ack_wait=0, is_internal=True)
        options = ReadOptions(in_flight=WINDOW_MESSAGES)
        return QueueSession(feed, [self._log_name(handler)], HANDLER_GROUP, options)

    def _report_failure(self, name: str, error: BaseException) -> None:
        for observer in self._core.hooks.caller.failure_observers:
            observer(name, error)

    async def stop(self) -> None:
        """Without a store, the waiting messages would be lost, so they get the grace time too."""
        self._application.on_added = None
        runners = self._runners
        self._runners = None
        if runners is None:
            return
        core = self._core
        is_stored = core.journal.has_store or core.config.cluster.enabled
        deadline = monotonic() + core.config.capacity.grace_time
        try:
            core.flush_pending()
            while not is_stored and self._count_waiting() and monotonic() < deadline:
                await sleep(DRAIN_POLL_SECONDS)
                if not runners.is_busy:  # the rest wait for a retry
                    break
        finally:
            await runners.stop(deadline - monotonic())
        if not is_stored and (count := self._count_waiting()):
            log.warning("the handlers have not finished %d messages, and there is no store for them", count)

    def _count_waiting(self) -> int:
        names = map(self._log_name, self._application.handlers.values())
        return sum(map(self._queues.handler_queues.count_waiting, names))
