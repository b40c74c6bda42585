"""Call a handler with one message or a batch, and answer each message."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from broker.app.application import Application
from broker.app.conversion import InvalidValue
from broker.app.failures import RejectedByOperator, describe_error
from broker.app.handler import Handler
from broker.app.loops import MAX_HOPS, HandlerCall, count_hops, current_call
from broker.app.middleware import SKIPPED, Around, Call
from broker.app.policy import Entry, Failure, FailurePolicy
from broker.app.reporter import Reporter
from broker.app.schedule import Item, Schedule
from broker.app.sessions import Delivery, WorkerLink
from broker.app.threads import HandlerThreads
from broker.app.timers import Timers
from broker.app.turns import Lane
from broker.errors import Reject, Unavailable
from broker.packet.message import Message
from broker.queues.handlers.reports import REJECTED_BY_OPERATOR, WorkerReport
from broker.runtime.diagnostics import LogLimiter, quote
from broker.runtime.misspellings import add_advice
from broker.runtime.outages import unwrap_group
from broker.runtime.payloads import encode_result
from broker.runtime.placeholders import LiteralTopic, spare_client_text
from broker.runtime.refusals import is_rejectable
from broker.runtime.timing import monotonic

log = logging.getLogger("broker.handlers")

MAX_HANGING_CALLS = 100
MAX_HANGING_THREADS_PER_LANE = 3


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


class Calls:
    """*is_ending* tells the runner's cancellation from a CancelledError of the handler's own."""

    def __init__(
        self,
        handler: Handler,
        host: Host,
        schedule: Schedule,
        policy: FailurePolicy,
        reporter: Reporter,
        timers: Timers,
        is_ending: Callable[[], bool],
    ) -> None:
        self._handler = handler
        self._host = host
        self._schedule = schedule
        self._policy = policy
        self._reporter = reporter
        self._timers = timers
        self._is_ending = is_ending
        self._warnings = LogLimiter(log)
        self.worked_at = 0.0  # when the latest call that succeeded began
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
                if lane.deliveries[0] is not delivery:  # it has its turn after those before it
                    blocked.add(lane)
                    continue
                following = lane.deliveries[1] if len(lane.deliveries) > 1 else None
                await self._refuse(lane, error)
                if not lane.deliveries or lane.deliveries[0] is not following:
                    blocked.add(lane)
        if entries:
            await self._attempt(entries, is_probe)

    def _prepare(self, lane: Lane, delivery: Delivery) -> Entry:
        if count_hops(delivery.message) >= MAX_HOPS:
            raise Reject(f"a loop: handlers have published {MAX_HOPS} messages in a row to their own topics")
        message = delivery.message.copy()
        return Entry(lane, delivery, message, self._handler.arguments(message))

    async def _attempt(self, entries: list[Entry], is_probe: bool) -> None:
        schedule = self._schedule
        result, error = await self._try_call(entries)
        if error is None:
            if is_probe and result is not SKIPPED:
                schedule.outage.end()
            await self.finish(entries, result)
            return
        lanes = list(dict.fromkeys(entry.lane for entry in entries))
        await self._policy.handle_failure(self, Failure(lanes, len(entries), error))

    async def try_alone(
        self, lane: Lane, delivery: Delivery
    ) -> tuple[Entry | None, Any, BaseException | None]:
        """Return the entry, the result and the error of one message. One that does not fit has no entry."""
        lane.tried_alone_at = self._timers.clock()
        try:
            entry = self._prepare(lane, delivery)
        except Exception as error:
            return None, None, error
        return entry, *await self._try_call([entry])

    async def _try_call(self, entries: list[Entry]) -> tuple[Any, BaseException | None]:
        try:
            return await self._call(entries), None
        except (KeyboardInterrupt, GeneratorExit):
            raise
        except BaseException as error:  # such as a CancelledError or SystemExit of the handler's own
            if self._is_ending() and isinstance(error, asyncio.CancelledError):
                raise
            self._reporter.pending.failures += 1
            cause = unwrap_group(error)
            add_advice(cause)
            self._reporter.pending.error = describe_error(cause)
            return None, self._apply_rejection([entry.delivery for entry in entries], cause)

    def _apply_rejection(self, deliveries: list[Delivery], error: BaseException) -> BaseException:
        """Return a Reject in place of *error*, if an operator has given up one of these messages."""
        if isinstance(error, asyncio.CancelledError) and any(each.is_recalled for each in deliveries):
            return RejectedByOperator(deliveries[0].error or REJECTED_BY_OPERATOR)  # its call was hanging
        last_offset = self._schedule.last_rejectable_offset
        if any(0 < each.offset <= last_offset for each in deliveries) and is_rejectable(error):
            return RejectedByOperator(describe_error(error))
        return error

    async def _call(self, entries: list[Entry]) -> Any:
        handler = self._handler
        messages = [entry.message for entry in entries]
        arguments = entries[0].arguments
        if handler.options.batch:
            arguments = {name: [entry.arguments[name] for entry in entries] for name in arguments}
        label = (entries[0].lane.name, messages[0].id) if len(entries) == 1 else (None, None)
        started_at = monotonic()
        call = HandlerCall(self._host.application, messages, started_at)
        token = current_call.set(call)
        for message in messages:
            if "{" in message.topic_name:
                spare_client_text(" ".join(each.topic_name for each in messages))
                break
        try:
            if self.threads.abandoned:
                self._check_hanging_threads(label)
            result = await self._run(partial(handler.function.call, arguments), messages, label)
            self.worked_at = max(self.worked_at, started_at)
            return result
        finally:
            call.is_running = False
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

    async def finish(self, entries: list[Entry], result: Any) -> None:
        if result is SKIPPED:
            for entry in entries:
                self._skip(entry.lane)
            return
        if result is not None and not self._handler.options.batch:
            await self._answer(entries[0].message, result)
        for entry in entries:
            entry.delivery.ack()
        self._schedule.record_success([entry.lane for entry in entries])

    def _skip(self, lane: Lane) -> None:
        """Finish the lane's first message. That is no success, because the function has not run."""
        lane.deliveries[0].ack()
        self._schedule.remove_first(lane)

    async def _refuse(self, lane: Lane, error: Exception) -> None:
        """Judge a lane's first message, for which the function cannot be called."""
        is_new = not lane.has_failed and self._handler.middleware()
        if is_new and isinstance(error, InvalidValue) and await self._show_unfit(lane, error):
            return
        self._reporter.pending.error = describe_error(error)
        if self._apply_rejection([lane.deliveries[0]], error) is not error:
            self._policy.give_up(lane, error)
        else:
            await self._policy.handle_unfit(self, lane, error)

    async def _show_unfit(self, lane: Lane, error: InvalidValue) -> bool:
        """Raise *error* in the middleware. Return True if that has skipped or rejected the message.

        Nothing else counts, because middleware that turns each error into an outage would stop the topic.
        """
        delivery = lane.deliveries[0]

        def refuse() -> None:
            raise error

        try:
            result = await self._run(
                partial(self._handler.function.run, refuse), [delivery.message.copy()], (None, None)
            )
        except Reject as rejection:
            self._policy.give_up(lane, rejection)
            return True
        except (Exception, SystemExit, asyncio.CancelledError) as raised:
            if self._is_ending() and isinstance(raised, asyncio.CancelledError):
                raise
            return False
        if result is SKIPPED:
            self._skip(lane)
        return result is SKIPPED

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
            await self._host.publish(
                LiteralTopic(topic_name), encode_result(result), qos=1, properties=properties
            )
        except Exception as error:
            text = "cannot send the result of handler %s to %s: %s"
            self._warnings.log(logging.ERROR, "answer", "", text, name, quote(topic_name), error)
            self._host.on_failure(f"handler {name}", error)
