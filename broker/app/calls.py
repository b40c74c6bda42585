"""Call a handler with one message or a batch, and answer each message."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

from broker.app.conversion import InvalidValue
from broker.app.failures import describe_error, find_fault, unwrap_group
from broker.app.handler import Handler
from broker.app.loops import MAX_HOPS, count_hops, current_call
from broker.app.middleware import Call
from broker.app.reporter import Reporter
from broker.app.schedule import Item, Schedule
from broker.app.sessions import Delivery, Session
from broker.app.threads import HandlerThreads
from broker.app.timers import Timers
from broker.app.turns import Lane
from broker.embedding.payloads import encode_result
from broker.errors import Reject, Unavailable
from broker.packet.message import Message
from broker.queues.handlers.reports import WorkerReport, printable
from broker.runtime.diagnostics import LogLimiter, quote
from broker.runtime.timing import monotonic

log = logging.getLogger("broker.handlers")

MAX_HANGING_CALLS = 100
MAX_HANGING_THREADS_PER_LANE = 3


@dataclass(frozen=True, slots=True)
class Host:
    """What a handler needs from an embedded or a remote broker."""

    subscribe: Callable[[Handler], Session]
    describe: Callable[[Handler], WorkerReport]
    publish: Callable[..., Awaitable[object]]
    is_own_request: Callable[[str], bool]  # takes a Response Topic
    on_failure: Callable[[str, BaseException], None]
    clock: Callable[[], float]
    report_seconds: float


class Entry(NamedTuple):
    lane: Lane
    delivery: Delivery
    arguments: dict[str, Any]


def _has_cause(error: BaseException) -> bool:
    return error.__cause__ is not None or not (error.__context__ is None or error.__suppress_context__)


class Calls:
    """*is_ending* tells the runner's cancellation from a CancelledError of the handler's own."""

    def __init__(
        self,
        handler: Handler,
        host: Host,
        schedule: Schedule,
        reporter: Reporter,
        timers: Timers,
        is_ending: Callable[[], bool],
    ) -> None:
        self._handler = handler
        self._host = host
        self._schedule = schedule
        self._reporter = reporter
        self._timers = timers
        self._is_ending = is_ending
        self._warnings = LogLimiter(log)
        self._worked_at = 0.0  # when the latest call that succeeded began
        self.threads = HandlerThreads(f"handler-{handler.name}")

    async def handle(self, items: list[Item], is_probe: bool) -> None:
        """Settle each message, or leave it in its lane."""
        entries = []
        blocked: set[Lane] = set()
        for lane, delivery in items:
            if lane in blocked:
                continue
            try:
                if count_hops(delivery.message) >= MAX_HOPS:
                    raise Reject(
                        f"a loop: handlers have published {MAX_HOPS} messages in a row to their own topics"
                    )
                entries.append(Entry(lane, delivery, self._handler.arguments(delivery.message)))
            except Exception as error:
                if lane.deliveries[0] is not delivery:  # it has its turn after those before it
                    blocked.add(lane)
                elif isinstance(error, InvalidValue):
                    self._reject_malformed(lane, error)
                elif self._fail(lane, error):
                    blocked.add(lane)
        if entries:
            await self._attempt(entries, is_probe)

    async def _attempt(self, entries: list[Entry], is_probe: bool) -> None:
        try:
            result = await self._call(entries)
        except (KeyboardInterrupt, GeneratorExit):
            raise
        except BaseException as raised:  # such as a CancelledError or SystemExit of the handler's own
            error = unwrap_group(raised)
            if self._is_ending() and isinstance(error, asyncio.CancelledError):
                raise
            self._reporter.pending.failures += 1
            is_outage = not isinstance(error, Reject) and self._schedule.is_outage(error, find_fault(error))
            lanes = list(dict.fromkeys(entry.lane for entry in entries))
            self._schedule.regroup(lanes, len(entries), is_outage)
            if is_outage or len(entries) == 1:
                for lane in lanes:
                    self._fail(lane, error)
            else:
                self._report_failed_batch(len(entries), error)
        else:
            if is_probe:
                self._schedule.resume()
            if result is not None and not self._handler.options.batch:
                await self._answer(entries[0].delivery.message, result)
            for entry in entries:
                entry.delivery.ack()
                self._schedule.record_success(entry.lane)

    async def _call(self, entries: list[Entry]) -> Any:
        handler = self._handler
        messages = [entry.delivery.message for entry in entries]
        arguments = entries[0].arguments
        if handler.options.batch:
            arguments = {name: [entry.arguments[name] for entry in entries] for name in arguments}
        label = (entries[0].lane.name, messages[0].id) if len(entries) == 1 else (None, None)
        around = [partial(each, Call("handler", handler.name, messages)) for each in handler.middleware()]
        started_at = monotonic()
        token = current_call.set((messages, started_at))
        try:
            if self.threads.abandoned:
                self._check_hanging_threads(label)
            call = handler.function.call(arguments, partial(self.threads.run, label), around)
            seconds = handler.options.timeout
            result = await (call if seconds is None else self._limit(call, seconds))
            self._worked_at = max(self._worked_at, started_at)
            return result
        finally:
            if current_call.get() is not None:  # otherwise the garbage collector is closing this coroutine
                current_call.reset(token)
            self._reporter.pending.calls += 1
            self._reporter.pending.microseconds += int(1e6 * (monotonic() - started_at))

    async def _limit(self, call: Awaitable[Any], seconds: float) -> Any:
        try:
            async with asyncio.timeout(None) as limit:
                self._timers.start(limit, seconds, partial(limit.reschedule, 0))
                return await call
        except TimeoutError:
            if not limit.expired():
                raise
            raise TimeoutError(f"the call has not returned within its timeout of {seconds:g} s") from None
        finally:
            self._timers.cancel(limit)

    def _check_hanging_threads(self, label: tuple[str | None, str | None]) -> None:
        labels = self.threads.abandoned.values()
        if len(labels) >= MAX_HANGING_CALLS:
            raise Unavailable(f"{len(labels)} calls have passed their timeout, and still run")
        own = [each for each in labels if label[0] is not None and each[0] == label[0]]
        if label in own or len(own) >= MAX_HANGING_THREADS_PER_LANE:
            raise TimeoutError("an earlier call for this topic has passed its timeout, and still runs")

    # ---- outcomes

    def _reject_malformed(self, lane: Lane, error: InvalidValue) -> None:
        topic_name = lane.deliveries[0].message.topic_name
        text = "the message on %s does not fit handler %s, and is a dead letter: %s"
        subject = (topic_name, error.path)
        self._warnings.log(
            logging.WARNING, "invalid", subject, text, quote(topic_name), self._handler.name, error
        )
        self._host.on_failure(f"handler {self._handler.name} for {quote(topic_name)}", error)
        lane.deliveries[0].reject(printable(f"invalid message: {error}"), is_malformed=True)
        self._schedule.remove_first(lane)

    def _report_failed_batch(self, count: int, error: BaseException) -> None:
        """Both halves may succeed, and nothing else would then show the error."""
        if not isinstance(error, Reject):
            name = self._handler.name
            text = "handler %s failed on a batch of %d messages, which is tried in halves"
            self._warnings.log(logging.WARNING, "batch", "", text, name, count, error=error)
            self._host.on_failure(f"handler {name}", error)

    def _fail(self, lane: Lane, error: BaseException) -> bool:
        """Report the error of the lane's first message. Return True if that is tried again."""
        name = self._handler.name
        topic = quote(lane.deliveries[0].message.topic_name)
        may_retry = self._schedule.record_failure(lane, error)
        if lane.is_stalled and self._give_up_for_room(lane, error):
            return False
        if isinstance(error, Reject):
            text = "handler %s rejected the message on %s, which is a dead letter: %s"
            self._warnings.log(logging.WARNING, "rejected", topic, text, name, topic, printable(str(error)))
        elif isinstance(error, Unavailable) and not _has_cause(error):
            text = "handler %s keeps the message on %s until the end of the outage: %s"
            self._warnings.log(logging.ERROR, "outage", "", text, name, topic, printable(str(error)))
        elif lane.is_stalled:
            text = "handler %s failed on the message on %s, which waits for the end of the outage"
            self._warnings.log(logging.ERROR, "outage", "", text, name, topic, error=error)
        else:
            self._warnings.log(
                logging.ERROR, may_retry, topic,
                "handler %s failed on the message on %s (attempt %d of %d); %s",
                name, topic, lane.attempts, self._handler.options.attempts,
                "it is tried again" if may_retry else "it is a dead letter", error=error,
            )  # fmt: skip
        if not isinstance(error, Reject | Unavailable):
            self._host.on_failure(f"handler {name}", error)
        if not may_retry:
            lane.deliveries[0].reject(describe_error(error), is_malformed=False)
            self._schedule.remove_first(lane)
        return may_retry

    def _give_up_for_room(self, lane: Lane, error: BaseException) -> bool:
        """Reject a message that endangers all queues, if others succeeded between its failures."""
        delivery = lane.deliveries[0]
        if not (delivery.failed_at < self._worked_at and delivery.endangers_queues):
            delivery.failed_at = monotonic()
            return False
        reason = "it kept failing while many later messages succeeded, and the queues are half full"
        delivery.reject(printable(f"{reason}: {describe_error(error)}"), is_malformed=False)
        self._schedule.remove_first(lane)
        if lane.deliveries:  # or a topic that always fails would advance by only one message for each probe
            lane.deliveries[0].failed_at = delivery.failed_at
        return True

    async def _answer(self, request: Message, result: Any) -> None:
        """Publish the result. A failure is only reported, because the handler has done its work."""
        name = self._handler.name
        topic_name = request.properties.get("response_topic")
        if topic_name is None:
            return
        if self._host.is_own_request(topic_name):
            text = (
                "handler %s answers this program's own request to %s; return None if a device should answer"
            )
            self._warnings.log(logging.WARNING, "own", "", text, name, quote(request.topic_name))
        correlation = request.properties.get("correlation_data")
        properties = None if correlation is None else {"correlation_data": correlation}
        try:
            await self._host.publish(topic_name, encode_result(result), qos=1, properties=properties)
        except Exception as error:
            text = "cannot send the result of handler %s to %s: %s"
            self._warnings.log(logging.ERROR, "answer", "", text, name, quote(topic_name), error)
            self._host.on_failure(f"handler {name}", error)
