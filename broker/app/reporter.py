"""Tell the broker about a handler's calls: how many, what is wrong, and which could end the process."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import replace

from broker.app.sessions import Delivery, WorkerLink
from broker.errors import BrokerError
from broker.queues.handlers.reports import WorkerReport
from broker.runtime.timing import monotonic

# After a worker has ended, calls are announced until both limits are passed. Each costs a write.
CAREFUL_CALLS = 100
CAREFUL_SECONDS = 1.0
PATIENCE_SECONDS = 5.0  # for the broker's answer, and for the turn of a suspect
MAX_ANNOUNCED_OFFSETS = 4000  # they must fit into one User Property


class Reporter:
    """Add to the counts in `pending`. *suspects* is shared by all handlers of the program."""

    def __init__(self, options: WorkerReport, suspects: asyncio.Lock) -> None:
        self.options = options
        self.pending = replace(options)
        self.session: WorkerLink | None = None
        self._suspects = suspects
        self._sent = options
        self._running: dict[int, None] = {}
        self._incident = ""
        self._careful_calls = 0
        self._careful_until = 0.0

    def must_announce(self, deliveries: Sequence[Delivery]) -> bool:
        if any(each.was_announced for each in deliveries):
            return True
        incident = max(each.incident for each in deliveries)
        if not incident or deliveries[0].crashes:
            return deliveries[0].crashes > 0
        if incident != self._incident:
            self._incident = incident
            self._careful_calls = 0
            self._careful_until = monotonic() + CAREFUL_SECONDS
        self._careful_calls += 1
        return self._careful_calls <= CAREFUL_CALLS or monotonic() < self._careful_until

    @asynccontextmanager
    async def announce(self, deliveries: Sequence[Delivery]) -> AsyncIterator[None]:
        """Have a crash held against these messages. Those that ran during an earlier one take turns."""
        async with AsyncExitStack() as stack:
            if deliveries[0].crashes:
                with suppress(TimeoutError):
                    async with asyncio.timeout(PATIENCE_SECONDS):
                        await stack.enter_async_context(self._suspects)
            for delivery in deliveries:
                self._running[delivery.offset] = None
                stack.callback(self._running.pop, delivery.offset, None)
            await self.send(is_durable=True)
            yield
        for delivery in deliveries:
            delivery.crashes = 0
            delivery.incident = ""
            delivery.was_announced = len(deliveries) > 1  # a part of a failed batch can still crash

    async def send(self, is_durable: bool = False, patience: float = PATIENCE_SECONDS) -> None:
        """Send the report, if it says anything. Handlers go on while the broker or its disk is away."""
        report = self.pending
        report.running = list(self._running)[-MAX_ANNOUNCED_OFFSETS:]
        if self.session is None or (report == self._sent and not (is_durable or report.problem)):
            return
        self.pending = replace(self.options, problem=report.problem, waiting_offset=report.waiting_offset)
        self._sent = replace(self.pending, running=report.running)
        with suppress(BrokerError, TimeoutError):
            async with asyncio.timeout(patience):
                await self.session.send(report, is_durable)
