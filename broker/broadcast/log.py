"""Read the stored records of the broker's broadcast queue, apart from any node's cursor."""

from __future__ import annotations

from collections.abc import AsyncIterator

from broker.queues.handlers.held_room import SHORTAGE_SHARE
from broker.queues.local import in_broker_loop
from broker.queues.messages import read_retry
from broker.queues.service import QueueService
from broker.queues.storage import Record


def _is_for(node: str, record: Record) -> bool:
    """Return False for a dead letter that was given back to another node."""
    retry = read_retry(record.message)
    return retry is None or retry.consumer == node


class BroadcastLog:
    """The coroutines can be awaited in any thread's event loop."""

    def __init__(self, service: QueueService, log_name: str) -> None:
        self._name = log_name
        self._service = service

    async def _read_from(self, number: int) -> AsyncIterator[Record]:
        log = self._service.logs.get(self._name)
        while log is not None and (page := await log.read(max(number, log.oldest))):
            for record in page:
                yield record
            number = page[-1].offset + 1

    def _has_expired(self, record: Record) -> bool:
        expires_at = record.message.expires_at
        return expires_at is not None and expires_at <= self._service.core.clock()

    @in_broker_loop
    async def list_later(self, node: str, number: int, limit: int) -> list[int]:
        later = []
        async for record in self._read_from(number + 1):
            if _is_for(node, record) and not self._has_expired(record):
                later.append(record.offset)
                if len(later) == limit:
                    break
        return later

    @in_broker_loop
    async def read(self, number: int) -> bytes | None:
        async for record in self._read_from(number):
            is_current = record.offset == number and not self._has_expired(record)
            return record.message.payload if is_current else None
        return None

    @in_broker_loop
    async def has_missed(self, node: str, mark: int, number: int) -> bool:
        """Return True unless each number between these two is another node's."""
        expected = mark + 1
        async for record in self._read_from(expected):
            if record.offset != expected or expected == number or _is_for(node, record):
                break
            expected += 1
        return expected < number

    @in_broker_loop
    async def count_excess(self) -> int:
        """Return how many of the oldest records do not fit. Other queues keep half of the total room."""
        settings = self._service.core.config.queues
        limits = [
            each for each in (settings.maximum_bytes, SHORTAGE_SHARE * settings.maximum_total_bytes) if each
        ]
        log = self._service.logs.get(self._name)
        if log is None or not limits or (excess := log.size - min(limits)) <= 0:
            return 0
        count = 0
        async for record in self._read_from(1):
            count += 1
            excess -= record.size
            if excess <= 0:
                break
        return count
