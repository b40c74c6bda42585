"""Assemble queues and streams, and run their periodic work."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Mapping
from dataclasses import asdict
from math import inf
from typing import TYPE_CHECKING, Any, TypeVar

from broker.core.service import Problem, Service
from broker.core.state import Core
from broker.errors import BrokerError
from broker.packet.message import Message
from broker.queues.attempts import AttemptHistory
from broker.queues.consumer import ConsumerContext
from broker.queues.handlers.queues import HandlerQueues
from broker.queues.membership import Membership
from broker.queues.names import DELAYS, QUEUE, STREAM
from broker.queues.policy import QueuePolicy, delay_limits, queue_limits, stream_limits
from broker.queues.provider import QueueProvider
from broker.queues.sink import LogSink, ProgramAppend
from broker.queues.standalone_membership import StandaloneMembership
from broker.queues.status import StatusTopics
from broker.queues.storage import Log, Logs
from broker.queues.storage.deleted_streams import DeletedStreams
from broker.queues.storage.storage import LogStorage
from broker.queues.waiting_jobs import WaitingJobs
from broker.runtime.diagnostics import LogLimiter, quote
from broker.runtime.extension import replaceable
from broker.runtime.threads import await_in_loop, running_loop

if TYPE_CHECKING:
    from broker.queues.delays import Delays

logger = logging.getLogger("broker.queues")

T = TypeVar("T")

RETENTION_INTERVAL_SECONDS = 60.0
STATUS_INTERVAL_SECONDS = 1.0
RECENT_SECONDS = 60.0


class QueueService(Service):
    """Owns the broker's logs. Other services give a topic a stream with `logs.open(topic_name)`."""

    def __init__(self, core: Core) -> None:
        settings = core.config.queues
        self.core = core
        self.policies: dict[str, QueuePolicy] = {}  # by log name
        self.logs = self.make_logs()
        self.logs.set_policy(QUEUE, queue_limits(settings, self.policies))
        self.logs.set_policy(DELAYS, delay_limits(settings))
        self.logs.set_policy("", stream_limits(core.config.streams))
        self.logs.on_change = self._log_changed
        # A prefix that the configuration uses for ordinary topics keeps that meaning.
        listed = {prefix.partition("/")[0] + "/" for prefix in core.config.protocol.dollar_topics}
        self._prefixes = tuple(each for each in (QUEUE, STREAM) if settings.enabled and each not in listed)
        self.has_queues = QUEUE in self._prefixes
        self.has_streams = settings.enabled

        warnings = self.warnings = LogLimiter(logger, core.clock)
        context = self._context = ConsumerContext(core, self.logs, warnings, attempts=self.make_attempts())
        self.logs.clients.on_unread_deleted = self._report_unread
        self.waiting_jobs = WaitingJobs(self.logs)
        self._delays: Delays | None = None
        self.membership = self.make_membership(context)
        self.handler_counts = context.handler_counts
        self.handler_errors = context.handler_errors
        self.handler_queues = HandlerQueues(
            self.logs, self.membership, core.config.cluster.enabled, self._apply_handler_rules
        )
        self._provider = QueueProvider(context, self.membership, self.handler_queues, self._prefixes)
        self._status = StatusTopics(core, self.logs, self.waiting_jobs)
        self._sink = self.make_sink()
        self._sink.former_queues = self.handler_queues.former
        if settings.enabled:
            core.sinks.add(self._sink)

        self.loop: asyncio.AbstractEventLoop | None = None  # set while the broker runs
        self.on_stop: set[Callable[[], None]] = set()  # ends the open Python subscriptions
        self._due = {"retention": core.clock() + RETENTION_INTERVAL_SECONDS, "status": 0.0, "dropped": 0.0}

    # ---- the parts; the constructor calls these in order

    @replaceable
    def make_logs(self) -> Logs:
        """Return the registry of logs, without policies and not yet started."""
        core = self.core
        storage = LogStorage(core.journal, core.budget, core.store_time, core.shortage)
        logs = Logs(storage, core.config.queues.cursor_interval, core.config.queues.maximum_clients)
        logs.deleted_streams = DeletedStreams(core.notes)
        logs.notes = core.notes
        logs.clients.notes = core.notes
        core.shortage.history = logs.history
        return logs

    @replaceable
    def make_attempts(self) -> AttemptHistory:
        """Return the history that decides when a job has had its last chance."""
        return AttemptHistory()

    @replaceable
    def make_membership(self, context: ConsumerContext) -> Membership:
        """Return the owner of the consumers that read `logs`."""
        return StandaloneMembership(context, self.policies)

    @replaceable
    def make_sink(self) -> LogSink:
        """Return the sink that appends to `logs`."""
        return LogSink(self.core, self.logs, self.waiting_jobs, self.policies, self.has_queues)

    # ---- running

    def _log_changed(self, log_name: str) -> None:
        self._sink.log_changed(log_name)
        if self.handler_queues.log_changed(log_name):
            self._apply_handler_rules()
            if log_name not in self.logs:
                self.handler_counts.pop(log_name, None)
                self.handler_errors.pop(log_name, None)
        self.membership.log_changed(log_name)

    def close_handler_queues(self) -> None:
        """Queue no further message of a client for a handler, because the stop would lose it."""
        self._sink.are_handlers_stopping = True

    def feed_handler(self, log_name: str) -> None:
        """Feed the queue of one of this program's handlers from now on. Raise BrokerError."""
        self.check_usable(needs_queues=True)
        self.handler_queues.add_embedded(log_name)
        self._apply_handler_rules()

    def _apply_handler_rules(self) -> None:
        self._sink.set_handler_rules(self.handler_queues.rules())

    def _report_unread(self, log: Log, count: int, client_name: str) -> None:
        stats = self.core.stats
        stats.drop("queue_trimmed", count)
        unread = f"{quote(client_name)} had not acknowledged" if client_name else "no consumer had read"
        text = (
            f"deleted {count} messages of {log.name} that {unread}: the queue was trimmed, or reached a "
            f"limit of [queues] [queue_trimmed, {stats.dropped['queue_trimmed']} in all]"
        )
        self._context.report("unread", log.name, text)

    def problems(self) -> Iterator[Problem]:
        for problem in self._context.problems.values():
            if self.core.clock() - problem.reported_at < RECENT_SECONDS and not problem.is_over():
                yield Problem(problem.text, "queues", problem.names)
        yield from self._provider.idle_workers.problems()
        yield from self.handler_queues.problems([each.name for each in self.core.config.forwards])

    async def load(self) -> None:
        self.loop = asyncio.get_running_loop()
        self._sink.are_handlers_stopping = False
        await self.logs.start()
        await self._provider.load()
        if not self.has_streams:
            return
        await self.logs.enforce_retention()  # messages have aged while the broker was down
        await self.handler_queues.load()
        await self.waiting_jobs.update()
        self._sink.waiting_events.load()
        for prefix in sorted({QUEUE, STREAM}.difference(self._prefixes)):
            logger.info("%s topics are ordinary topics, because protocol.dollar_topics lists them", prefix)

    async def stop(self) -> None:
        for close in tuple(self.on_stop):
            close()
        self._provider.scheduler.stop()
        try:
            if self._delays is not None:
                await self._delays.stop()
            await self.logs.stop()
        finally:
            self.loop = None

    def gauges(self) -> Mapping[str, int | str]:
        gauges = self.logs.gauges()
        for log_name, counts in self.handler_counts.items():
            for name, value in asdict(counts).items():
                gauges[f"handlers/{log_name.removeprefix(QUEUE)}/{name}"] = value
        return gauges if any(gauges.values()) else {}

    # ---- periodic work

    def sweep(self, now: float) -> Iterator[Coroutine[Any, Any, None] | None]:
        self.membership.sweep(now)
        self._provider.idle_workers.sweep(now)
        yield from self.handler_queues.sweep(now)
        yield from self._sink.waiting_events.sweep()
        if self._delays is None and self.logs.under(DELAYS):
            from broker.queues.delays import Delays

            self._delays = Delays(self._context, self.membership, self.waiting_jobs)
        if self._delays is not None and self.loop is not None:
            yield from self._delays.sweep()
        if now >= self._due["dropped"]:
            self._due["dropped"] = now + STATUS_INTERVAL_SECONDS
            self.membership.discard_dropped()
        if now >= self._due["retention"] and self.has_streams:
            yield self._run_once("retention", now + RETENTION_INTERVAL_SECONDS, self._enforce_retention)
        if now >= self._due["status"] and self._status.is_watched:
            yield self._run_once("status", now + STATUS_INTERVAL_SECONDS, self._status.refresh)

    async def _run_once(self, name: str, next_due: float, work: Callable[[], Awaitable[None]]) -> None:
        self._due[name] = inf  # runs must not overlap
        try:
            await work()
        finally:
            self._due[name] = next_due

    async def _enforce_retention(self) -> None:
        await self.membership.expire_transient()
        await self.logs.enforce_retention()
        self.membership.discard_dropped()

    # ---- for the Python interfaces

    def in_loop(self, work: Coroutine[Any, Any, T]) -> Awaitable[T]:
        """Return *work*, forwarded to the broker's event loop if the caller runs in another one."""
        loop = self.loop
        return work if loop is None or loop is running_loop() else await_in_loop(loop, work)

    @replaceable
    def check_usable(self, needs_queues: bool) -> None:
        """Raise BrokerError if the feature is disabled or the store is not open."""
        if not self.has_streams:
            raise BrokerError("queues and streams are disabled (queues.enabled = false)")
        if needs_queues and not self.has_queues:
            raise BrokerError("queues are disabled, because protocol.dollar_topics lists $queue/")
        self.core.journal.check_open()
        self.core.flush_pending()

    @replaceable
    async def publish(self, source: ProgramAppend, message: Message) -> None:
        """Publish a job for the program, and wait until it is stored. Raise MqttError."""
        await self.core.publishing.publish(source, message)

    @replaceable
    async def sync(self, log_name: str) -> None:
        """Wait until every cursor is stored as durably as the messages of that log."""
        self.logs.clients.flush()
        self.core.journal.require_commit(-1, log_name)
        await self.logs.sync()
