"""Call a handler with one message or a batch, and answer each message."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Any, NamedTuple

from broker.app.application import Application
from broker.app.blame import Verdict
from broker.app.conversion import InvalidValue
from broker.app.failures import describe_error
from broker.app.handler import Handler
from broker.app.loops import MAX_HOPS, count_hops, current_call
from broker.app.middleware import SKIPPED, Around, Call
from broker.app.reporter import Reporter
from broker.app.schedule import Item, Schedule
from broker.app.sessions import Delivery, WorkerLink
from broker.app.threads import HandlerThreads
from broker.app.timers import Timers
from broker.app.turns import Lane
from broker.errors import DestinationRefused, Reject, Unavailable
from broker.packet.message import Message
from broker.queues.handlers.reports import WorkerReport, printable
from broker.runtime.diagnostics import LogLimiter, quote
from broker.runtime.outages import is_from_dependency, unwrap_group
from broker.runtime.payloads import encode_result
from broker.runtime.timing import monotonic

log = logging.getLogger("broker.handlers")

MAX_HANGING_CALLS = 100
MAX_HANGING_THREADS_PER_LANE = 3
FAILING = "fails on several topics and succeeds on none, so it keeps its messages until it works again"
LOOK_AHEAD_MESSAGES = 10
LOOK_AHEAD_SECONDS = 1.0  # an outage could end between slower calls, and good messages would get the blame


@dataclass(frozen=True, slots=True)
class Host:
    """What a handler needs from an embedded or a remote broker."""

    subscribe: Callable[[Handler], WorkerLink]
    describe: Callable[[Handler], WorkerReport]
    publish: Callable[..., Awaitable[object]]
    is_own_request: Callable[[str], bool]  # takes a Response Topic
    on_failure: Callable[[str, BaseException], None]
    clock: Callable[[], float]
    report_seconds: float
    application: Application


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
        self.problem = ""  # why messages were last held up
        self.threads = HandlerThreads(f"handler-{handler.name}")

    async def handle(self, items: list[Item], is_probe: bool) -> None:
        """Settle each message, or leave it in its lane."""
        entries = []
        blocked: set[Lane] = set()
        for lane, delivery in items:
            if lane in blocked:
                continue
            try:
                entries.append(self._prepare(lane, delivery))
            except Exception as error:
                if lane.deliveries[0] is delivery:  # otherwise it has its turn after those before it
                    await self._refuse(lane, error)
                if lane.deliveries and (lane.has_failed or (entries and entries[-1].lane is lane)):
                    blocked.add(lane)
        if entries:
            await self._attempt(entries, is_probe)

    def _prepare(self, lane: Lane, delivery: Delivery) -> Entry:
        if count_hops(delivery.message) >= MAX_HOPS:
            raise Reject(f"a loop: handlers have published {MAX_HOPS} messages in a row to their own topics")
        return Entry(lane, delivery, self._handler.arguments(delivery.message))

    async def _attempt(self, entries: list[Entry], is_probe: bool) -> None:
        schedule = self._schedule
        started_at = monotonic()
        result, error = await self._try_call(entries)
        if error is None:
            if is_probe and result is not SKIPPED:
                schedule.outage.end()
            await self._finish(entries, result)
            return
        lanes = list(dict.fromkeys(entry.lane for entry in entries))
        excuse = schedule.blame.find_excuse(error)
        schedule.regroup(lanes, len(entries), is_outage=excuse is not None)
        if len(entries) == 1:
            self._fail(lanes[0], schedule.blame.judge(lanes[0], error), error)
            if schedule.outage.should_look_ahead(lanes[0]):
                await self._look_ahead(lanes[0], error, started_at + LOOK_AHEAD_SECONDS)
            return
        may_be_too_large = excuse is Verdict.OUTAGE or isinstance(error, TimeoutError)
        if may_be_too_large and schedule.batch.record_outage(len(entries), error):
            text = "handler %s could not finish a batch of %d messages, and continues with smaller ones"
            self._warnings.log(logging.WARNING, "size", "", text, self._handler.name, len(entries))
        if excuse is None:
            self._report_failed_batch(len(entries), error)
            return
        for lane in lanes:
            schedule.blame.record_failure(lane)
            self._fail(lane, excuse, error)

    async def _look_ahead(self, lane: Lane, first_error: BaseException, deadline: float) -> None:
        """Try the messages behind a failed one. If one succeeds, those before it are dead letters.

        Otherwise a bad message at the front of every lane would look like a failing handler for ever.
        """
        errors: list[BaseException | None] = [first_error]  # None for a message that was skipped
        for delivery in list(islice(lane.deliveries, 1, 1 + LOOK_AHEAD_MESSAGES)):
            latest = errors[-1]
            is_outage = latest is not None and (
                isinstance(latest, TimeoutError) or is_from_dependency(latest)
            )
            if is_outage or monotonic() > deadline or delivery.crashes or delivery.is_outdated:
                return
            try:
                entries = [self._prepare(lane, delivery)]
            except Exception as unfit:
                errors.append(unfit)
                continue
            result, error = await self._try_call(entries)
            if error is None and result is not SKIPPED:
                self._schedule.blame.shared.blame_data(lane)
                if not self._schedule.outage.is_suspended:
                    self._schedule.outage.end()
                for each in errors:
                    if each is None:
                        self._skip(lane)
                    else:
                        self._fail(lane, Verdict.GIVE_UP, each)
                await self._finish(entries, result)
                return
            errors.append(error)

    async def _try_call(self, entries: list[Entry]) -> tuple[Any, BaseException | None]:
        try:
            return await self._call(entries), None
        except (KeyboardInterrupt, GeneratorExit):
            raise
        except BaseException as error:  # such as a CancelledError or SystemExit of the handler's own
            if self._is_ending() and isinstance(error, asyncio.CancelledError):
                raise
            self._reporter.pending.failures += 1
            return None, unwrap_group(error)

    async def _call(self, entries: list[Entry]) -> Any:
        handler = self._handler
        messages = [entry.delivery.message for entry in entries]
        arguments = entries[0].arguments
        if handler.options.batch:
            arguments = {name: [entry.arguments[name] for entry in entries] for name in arguments}
        label = (entries[0].lane.name, messages[0].id) if len(entries) == 1 else (None, None)
        started_at = monotonic()
        token = current_call.set((messages, started_at))
        try:
            if self.threads.abandoned:
                self._check_hanging_threads(label)
            result = await self._run(partial(handler.function.call, arguments), messages, label)
            self._worked_at = max(self._worked_at, started_at)
            return result
        finally:
            if current_call.get() is not None:  # otherwise the garbage collector is closing this coroutine
                current_call.reset(token)
            self._reporter.pending.calls += 1
            self._reporter.pending.microseconds += int(1e6 * (monotonic() - started_at))

    async def _run(self, call: Callable[..., Awaitable[Any]], messages: list[Message], label: object) -> Any:
        """Give *call* the handler's threads, middleware and event loop, and apply its timeout."""
        handler = self._handler
        in_thread = partial(self.threads.run, label)
        around = Around(Call("handler", handler.name, messages), handler.middleware())
        loop = self._host.application.loop
        seconds = handler.options.timeout
        if seconds is None:
            return await call(in_thread, around, loop)

        def check_timeout() -> None:
            if limit.expired():
                raise TimeoutError(f"the call has not returned within its timeout of {seconds:g} s") from None

        try:
            async with asyncio.timeout(None) as limit:
                self._timers.start(limit, seconds, partial(limit.reschedule, 0))
                return await call(in_thread, around._replace(check_timeout=check_timeout), loop)
        except TimeoutError:
            check_timeout()
            raise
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

    async def _finish(self, entries: list[Entry], result: Any) -> None:
        if result is SKIPPED:
            for entry in entries:
                self._skip(entry.lane)
            return
        if result is not None and not self._handler.options.batch:
            await self._answer(entries[0].delivery.message, result)
        for entry in entries:
            entry.delivery.ack()
        self._schedule.record_success([entry.lane for entry in entries])

    def _skip(self, lane: Lane) -> None:
        """Finish the lane's first message. That is no success, because the function has not run."""
        lane.deliveries[0].ack()
        self._schedule.remove_first(lane)

    async def _refuse(self, lane: Lane, error: Exception) -> None:
        """Judge a lane's first message, for which the function cannot be called."""
        if not isinstance(error, InvalidValue):
            self._fail(lane, self._schedule.blame.judge(lane, error), error)
            return
        if not lane.has_failed and self._handler.middleware() and await self._show_unfit(lane, error):
            return
        verdict = self._schedule.unfit.judge(lane, error)
        if verdict is Verdict.GIVE_UP or self._has_later_fit(lane):
            self._fail(lane, Verdict.GIVE_UP, error)
        else:
            self._report(lane, verdict, error)

    async def _show_unfit(self, lane: Lane, error: InvalidValue) -> bool:
        """Raise *error* in the middleware. Return True if that has skipped or rejected the message.

        Nothing else counts, because middleware that turns each error into an outage would stop the topic.
        """
        delivery = lane.deliveries[0]

        def refuse() -> None:
            raise error

        try:
            result = await self._run(
                partial(self._handler.function.run, refuse), [delivery.message], (None, None)
            )
        except Reject as rejection:
            self._fail(lane, Verdict.GIVE_UP, rejection)
            return True
        except (Exception, SystemExit, asyncio.CancelledError) as raised:
            if self._is_ending() and isinstance(raised, asyncio.CancelledError):
                raise
            return False
        if result is SKIPPED:
            self._skip(lane)
        return result is SKIPPED

    def _has_later_fit(self, lane: Lane) -> bool:
        """Return True if the lane's next or newest payload shows that the annotations can be met."""
        for index in {1, len(lane.deliveries) - 1} - {0, len(lane.deliveries)}:
            with suppress(Exception):
                self._handler.arguments(lane.deliveries[index].message)
                return True
        return False

    def _report_failed_batch(self, count: int, error: BaseException) -> None:
        """Both halves may succeed, and nothing else would then show the error."""
        if not isinstance(error, Reject | DestinationRefused):
            name = self._handler.name
            text = "handler %s failed on a batch of %d messages, which is tried in halves"
            self._warnings.log(logging.WARNING, "batch", "", text, name, count, error=error)
            self._host.on_failure(f"handler {name}", error)

    def _fail(self, lane: Lane, verdict: Verdict, error: BaseException) -> None:
        """Carry out the verdict on the lane's first message."""
        if verdict is not Verdict.GIVE_UP:
            self._schedule.postpone(lane, verdict, error)
            if not (lane.is_stalled and self._give_up_for_room(lane, error)):
                self._report(lane, verdict, error)
            return
        self._report(lane, verdict, error)
        self._schedule.blame.record_dead_letter(lane, error)
        lane.deliveries[0].reject(describe_error(error), is_malformed=isinstance(error, InvalidValue))
        self._schedule.remove_first(lane)

    def _report(self, lane: Lane, verdict: Verdict, error: BaseException) -> None:
        name = self._handler.name
        topic = quote(lane.deliveries[0].message.topic_name)
        may_retry = verdict is not Verdict.GIVE_UP
        is_held = verdict in (Verdict.OUTAGE, Verdict.UNPROVEN)
        is_failing = verdict is Verdict.UNPROVEN and self._schedule.blame.is_handler_failing
        if is_held:
            state = FAILING if is_failing else "keeps its messages until an outage ends"
            self.problem = f"handler {name} {state}: {describe_error(error)}"
        if isinstance(error, DestinationRefused):
            text = "%s keeps the message on %s: %s" if may_retry else "%s has a dead letter on %s: %s"
            self._warnings.log(logging.WARNING, text, "", text, name, topic, printable(str(error)))
            return
        is_unfit = isinstance(error, InvalidValue)
        if not isinstance(error, Reject | Unavailable):
            self._host.on_failure(f"handler {name} for {topic}" if is_unfit else f"handler {name}", error)
        if is_failing:
            cause = None if is_unfit else error
            self._warnings.log(logging.ERROR, "failing", "", "%s", self.problem, error=cause)
        elif isinstance(error, InvalidValue):
            self._log_unfit(topic, error, is_held)
        elif isinstance(error, Reject):
            text = "handler %s rejected the message on %s, which is a dead letter: %s"
            self._warnings.log(logging.WARNING, "rejected", topic, text, name, topic, printable(str(error)))
        elif isinstance(error, Unavailable) and not _has_cause(error):
            text = "handler %s keeps the message on %s until the end of the outage: %s"
            self._warnings.log(logging.ERROR, "outage", "", text, name, topic, printable(str(error)))
        elif is_held:
            text = "handler %s failed on the message on %s, which waits for the end of the outage"
            self._warnings.log(logging.ERROR, "outage", "", text, name, topic, error=error)
        else:
            self._warnings.log(
                logging.ERROR, may_retry, topic,
                "handler %s failed on the message on %s (attempt %d of %d); %s",
                name, topic, max(1, lane.attempts), self._handler.options.attempts,
                "it is tried again" if may_retry else "it is a dead letter", error=error,
            )  # fmt: skip

    def _log_unfit(self, topic: str, error: InvalidValue, is_held: bool) -> None:
        if not is_held:
            text = "the message on %s does not fit handler %s, and is a dead letter: %s"
        elif self._schedule.unfit.is_patient:
            text = "the message on %s is kept for now, because none has fitted handler %s since its start: %s"
        else:
            return
        self._warnings.log(logging.WARNING, text, (topic, error.path), text, topic, self._handler.name, error)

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
