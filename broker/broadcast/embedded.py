"""The embedded back end: the broker's queue `bq`, where a mark is a cursor and a lock is a lease."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Iterator, Sequence

from broker.broadcast.backend import (
    BrokerStopped,
    Feed,
    FeedBacklog,
    Inventory,
    LockLost,
    QueueUnavailable,
    ReceiverActive,
    Start,
)
from broker.broadcast.log import BroadcastLog
from broker.config.broadcast import QUEUE_NAME
from broker.errors import LeaseLost, SessionActive, StoreUnavailable
from broker.queues.api import Queues
from broker.queues.descriptions import ClientDescription
from broker.queues.local import LeaseRevoked, QueueDelivery, QueueSession

PUBLISHER_ID = "$local/broadcast"


class EmbeddedBackend:
    """Implements Backend."""

    def __init__(self, queues: Queues, log: BroadcastLog) -> None:
        self._queues = queues
        self._log = log

    async def open(self) -> None:
        """The broker opens the store."""

    async def close(self) -> None:
        """The broker closes the store."""

    async def append(self, messages: Sequence[bytes]) -> AsyncIterator[int]:
        for message in messages:
            yield (await self._queues.publish(PUBLISHER_ID, QUEUE_NAME, message))[QUEUE_NAME]

    def feed(self, node: str) -> Feed:
        return EmbeddedFeed(self._queues, self._log, node)

    async def inventory(self) -> Inventory:
        clients = await self._queues.list_clients(QUEUE_NAME)
        numbers = await _stored_numbers(self._queues)
        marks = {client.name: _mark_of(client) for client in clients}
        return Inventory(
            numbers.stop - 1, numbers, marks, {client.name for client in clients if client.active}
        )

    async def count_excess(self, inventory: Inventory) -> int:
        return await self._log.count_excess()

    async def delete(self, numbers: Sequence[int]) -> None:
        await self._queues.trim(QUEUE_NAME, before=numbers[-1] + 1)

    async def forget(self, node: str) -> bool:
        with _translate_errors(node):
            return await self._queues.forget(node, QUEUE_NAME)


class EmbeddedFeed:
    """Implements Feed with a queue session, so each backlog holds the one message in flight."""

    def __init__(self, queues: Queues, log: BroadcastLog, node: str) -> None:
        self._queues = queues
        self._log = log
        self._node = node
        self._mark = 0
        self._session: QueueSession | None = None
        self._delivery: QueueDelivery | None = None

    async def lock(self, start: Start) -> None:
        await self.close()
        self._delivery = None
        with _translate_errors(self._node):
            # Subscribing puts a new cursor at the oldest message, which would hide the gap before it.
            self._mark = _mark_of(await self._queues.describe_client(self._node))
            self._session = await self._queues.subscribe(
                self._node, QUEUE_NAME, start=start, ack_wait=0
            ).__aenter__()
            if start == "newest" and not self._mark:
                self._mark = _mark_of(await self._queues.describe_client(self._node))

    async def poll(self) -> FeedBacklog:
        assert self._session is not None
        with _translate_errors(self._node):
            if self._delivery is None:
                self._delivery = await anext(self._session, None)
            if self._delivery is None:
                raise BrokerStopped
            stored = await _stored_numbers(self._queues)
            number = self._delivery.index
            # The queue has passed over any earlier numbers, which were deleted, have expired or are damaged.
            has_missed = number > self._mark + 1 and await self._log.has_missed(
                self._node, self._mark, number
            )
        oldest = number if has_missed else min(number, self._mark + 1)
        return FeedBacklog(self._mark, oldest, max(stored.stop - 1, number), [number])

    async def read(self, number: int) -> bytes | None:
        assert self._delivery is not None
        return self._delivery.message.payload

    async def list_later(self, number: int, limit: int) -> list[int]:
        with _translate_errors(self._node):
            return await self._log.list_later(self._node, number, limit)

    async def read_later(self, number: int) -> bytes | None:
        with _translate_errors(self._node):
            return await self._log.read(number)

    async def set_aside(self, error: str) -> bool:
        assert self._delivery is not None
        self._delivery._assignment.error = error
        with _translate_errors(self._node):
            await self._delivery.reject(requeue=False)
        self._delivery = None  # the cursor moves once the dead letter is stored
        return True

    async def write_mark(self, number: int) -> bool:
        # With another number, this is a reset, and the cursor has restarted already.
        if self._delivery is not None and number == self._delivery.index:
            with _translate_errors(self._node):
                await self._delivery.ack(durable=True)
            self._delivery = None
        self._mark = number
        return True

    async def close(self) -> None:
        if self._session is not None:
            await self._session.close()


async def _stored_numbers(queues: Queues) -> range:
    queue = await queues.describe(QUEUE_NAME)
    return range(1, 1) if queue is None else range(queue.oldest, queue.newest + 1)


def _mark_of(client: ClientDescription | None) -> int:
    cursors = client.subscribed_to if client else ()
    return next((cursor.ack_floor for cursor in cursors if cursor.name == QUEUE_NAME), 0)


@contextlib.contextmanager
def _translate_errors(node: str) -> Iterator[None]:
    try:
        yield
    except SessionActive as error:
        raise ReceiverActive(f"node {node!r} has an active receiver: {error}") from None
    except StoreUnavailable as error:
        raise QueueUnavailable(str(error)) from error
    except LeaseRevoked:
        raise LockLost from None
    except LeaseLost:  # otherwise a lease ends only with the broker
        raise BrokerStopped from None
