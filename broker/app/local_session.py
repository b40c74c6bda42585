"""Read the queue of a handler in the broker's own event loop."""

from __future__ import annotations

from itertools import islice

from broker.app.sessions import Delivery
from broker.queues.consumer import Assignment
from broker.queues.handlers.consumer import HandlerConsumer
from broker.queues.handlers.held_room import endangers_queues, is_nearly_full
from broker.queues.handlers.names import HANDLER_GROUP
from broker.queues.handlers.reports import WINDOW_PLACES, WorkerReport
from broker.queues.local import MESSAGES_PER_TURN, LocalFeed
from broker.queues.messages import delivery_fields
from broker.queues.names import ReadOptions, Target
from broker.queues.service import QueueService
from broker.runtime.timing import sleep


class LocalDelivery(Delivery):
    def __init__(self, assignment: Assignment, queues: QueueService) -> None:
        super().__init__(assignment.message, delivery_fields(assignment.message.properties["user_property"]))
        self._assignment = assignment
        self._consumer = assignment.consumer
        self._core = queues.core

    @property
    def is_outdated(self) -> bool:
        expires_at = self.message.expires_at
        return not self._assignment.is_current or (
            expires_at is not None and expires_at <= self._core.clock()
        )

    @property
    def endangers_queues(self) -> bool:
        return endangers_queues(self._consumer.cursor, self.offset)

    @property
    def fills_queue(self) -> bool:
        return is_nearly_full(self._consumer.cursor)

    def discard_if_outdated(self) -> bool:
        if self.is_outdated and self._assignment.is_current:
            self._core.dropped(self._assignment.member.client_id, self.message, "expired")
            self.ack()
        return not self._assignment.is_current

    def ack(self) -> None:
        self._consumer.ack(self._assignment)

    def reject(self, error: str) -> None:
        self._assignment.error = error
        self._consumer.reject(self._assignment, requeue=False)

    def give_back(self) -> None:
        self._consumer.release(self._assignment)


class LocalSession:
    """Implements WorkerLink."""

    def __init__(self, queues: QueueService, client_id: str, log_name: str) -> None:
        self._queues = queues
        self._log_name = log_name
        self._feed = LocalFeed(queues, client_id, ack_wait=0, is_internal=True)
        self._has_more = False

    async def open(self, report: WorkerReport) -> None:
        await self._queues.handler_queues.adopt(self._log_name, report, lambda log_name: True)
        options = ReadOptions(in_flight=WINDOW_PLACES, report=report)
        await self._feed.add([Target(self._log_name, group=HANDLER_GROUP)], options)

    async def receive(self) -> list[Delivery]:
        feed = self._feed
        if self._has_more:
            await sleep(0)
        await feed.fill()
        feed.check_lease()
        if feed.is_closed:
            return []
        assignments = [feed.taken.popleft(), *islice(iter(feed.take, None), MESSAGES_PER_TURN)]
        self._has_more = len(assignments) > MESSAGES_PER_TURN
        return [LocalDelivery(each, self._queues) for each in assignments]

    async def send(self, report: WorkerReport, is_durable: bool) -> None:
        for member in self._queues.membership.members_of(self._log_name):
            if member.is_internal and isinstance(member.consumer, HandlerConsumer):
                member.consumer.apply_report(member, report)
        if is_durable:
            await self._queues.sync(self._log_name)

    async def close(self) -> None:
        self._feed.close()
