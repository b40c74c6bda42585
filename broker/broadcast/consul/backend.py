"""The Consul back end: time limits, inspection and deletion."""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from functools import partial
from typing import TypeVar
from weakref import WeakSet

from broker.broadcast.backend import Feed, Inventory, PublishTimeout, QueueUnavailable
from broker.broadcast.consul.client import MAX_OPERATIONS, ConnectFailed, ConsulClient, operation
from broker.broadcast.consul.feed import ConsulFeed, receiver_active
from broker.broadcast.consul.keys import Keys
from broker.broadcast.consul.publisher import ConsulPublisher
from broker.broadcast.retry import retry

T = TypeVar("T")

MAX_MESSAGES = 10_000  # that are kept for a node that is away, because Consul holds them all in memory


class ConsulBackend:
    """Implements Backend."""

    def __init__(self, client: ConsulClient, keys: Keys, timeout: float) -> None:
        self._client = client
        self._keys = keys
        self._timeout = timeout
        self._publisher = ConsulPublisher(client, keys)
        self._feeds: WeakSet[ConsulFeed] = WeakSet()

    async def open(self) -> None:
        self._client.open()
        try:
            if error := await self._retry(self._probe):
                raise error
        except BaseException:
            await self._client.close()
            raise

    async def _probe(self) -> ConnectFailed | None:
        """Return a failure to connect instead of raising it, so that a wrong address is not retried."""
        try:
            await self._client.check_readable(self._keys.messages)
        except ConnectFailed as error:
            return error
        return None

    async def close(self) -> None:
        try:
            # A receiver that was cancelled but not awaited could not free its lock afterwards.
            await asyncio.gather(*(feed.close() for feed in self._feeds))
        finally:
            await self._client.close()

    async def append(self, messages: Sequence[bytes]) -> AsyncIterator[int]:
        for batch in self._publisher.split(messages):
            try:
                async with asyncio.timeout(self._timeout):
                    numbers = await self._publisher.store(batch)
            except TimeoutError:
                raise PublishTimeout(
                    f"Consul at {self._client.url} did not confirm the publish within {self._timeout:g} s; "
                    "it may or may not be stored"
                ) from None
            for number in numbers:
                yield number

    def feed(self, node: str) -> Feed:
        feed = ConsulFeed(self._client, self._keys, node)
        self._feeds.add(feed)
        return feed

    async def inventory(self) -> Inventory:
        return await self._retry(self._read_inventory)

    async def _read_inventory(self) -> Inventory:
        marks = await self._client.entries(self._keys.marks)
        locks = await self._client.entries(self._keys.locks)
        counter = await self._client.get(self._keys.counter)
        keys, _ = await self._client.keys(self._keys.messages)
        return Inventory(
            counter.number(),
            self._keys.numbers(keys),
            {node: mark.number() for node, mark in marks.items()},
            {node for node, lock in locks.items() if lock.session},
        )

    async def count_excess(self, inventory: Inventory) -> int:
        numbers = inventory.numbers
        read = (bisect_right(numbers, inventory.marks.get(node, 0)) for node in inventory.active)
        return min([len(numbers) - MAX_MESSAGES, *read])

    async def delete(self, numbers: Sequence[int]) -> None:
        for start in range(0, len(numbers), MAX_OPERATIONS):
            keys = map(self._keys.message, numbers[start : start + MAX_OPERATIONS])
            await self._retry(partial(self._client.transact, *(operation("delete", key) for key in keys)))

    async def forget(self, node: str) -> bool:
        lock = await self._retry(partial(self._client.get, self._keys.lock(node)))
        if lock.session:
            raise receiver_active(node)
        mark = await self._retry(partial(self._client.get, self._keys.mark(node)))
        await self._retry(partial(self._client.transact, operation("delete", mark.key)))
        return mark.index != 0

    async def _retry(self, request: Callable[[], Awaitable[T]]) -> T:
        try:
            async with asyncio.timeout(self._timeout):
                return await retry(request)
        except TimeoutError:
            raise QueueUnavailable(
                f"Consul at {self._client.url} was unavailable for {self._timeout:g} s"
            ) from None
