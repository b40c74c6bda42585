"""Number and store messages with compare-and-set transactions."""

from __future__ import annotations

import asyncio
import random
import secrets
from collections.abc import Sequence
from functools import partial

from broker.broadcast.consul.client import (
    MAX_BODY_BYTES,
    MAX_OPERATIONS,
    ConsulClient,
    TransactionFailed,
    operation,
)
from broker.broadcast.consul.keys import Keys
from broker.broadcast.retry import retry
from broker.errors import PacketTooLarge
from broker.runtime.timing import sleep

MAX_MESSAGE_BYTES = 380 * 1024  # fits a transaction after base64 encoding
MAX_CONFLICT_DELAY_SECONDS = 0.05
TAG_BITS = 53  # exact in tools that read JSON numbers as floats
WIDEST_NUMBER = 2**64


def check_size(message: bytes) -> None:
    if len(message) > MAX_MESSAGE_BYTES:
        raise PacketTooLarge(
            f"the message is too large: the limit on Consul is {MAX_MESSAGE_BYTES} bytes (380 KiB)"
        )


class ConsulPublisher:
    def __init__(self, client: ConsulClient, keys: Keys) -> None:
        self._client = client
        self._keys = keys
        self._lock = asyncio.Lock()  # keeps this process's publishes in order and free of conflicts
        self._last_number: int | None = None

    def split(self, messages: Sequence[bytes]) -> list[list[bytes]]:
        """Divide *messages* into batches that each fit one transaction. Raises PacketTooLarge."""
        counter, empty_message = self._operations([b""], WIDEST_NUMBER, WIDEST_NUMBER, WIDEST_NUMBER)
        batches: list[list[bytes]] = []
        room = 0
        for message in messages:
            check_size(message)
            size = len(f",{empty_message}") + (len(message) + 2) // 3 * 4
            if size > room or len(batches[-1]) == MAX_OPERATIONS - 1:
                batches.append([])
                room = MAX_BODY_BYTES - len(f"[{counter}]")
            batches[-1].append(message)
            room -= size
        return batches

    async def store(self, batch: list[bytes]) -> range:
        """Store *batch* exactly once and return its numbers. Keep trying until cancelled."""
        async with self._lock:
            while not (numbers := await self._try_store(batch)):
                await sleep(random.uniform(0, MAX_CONFLICT_DELAY_SECONDS))
            self._last_number = numbers[-1]
            return numbers

    async def _try_store(self, batch: list[bytes]) -> range | None:
        client = self._client
        highest = 0
        if self._last_number is None:
            # A counter that was set back into a hole or below the oldest message causes no conflict.
            keys, _ = await retry(partial(client.keys, self._keys.messages))
            highest = max(self._keys.numbers(keys), default=0)
            self._last_number = highest
        counter = await retry(partial(client.get, self._keys.counter))
        first = max(counter.number(), highest) + 1
        if first <= self._last_number:
            self._last_number = None
            return None
        tag = secrets.randbits(TAG_BITS) or 1
        try:
            await retry(partial(client.transact, *self._operations(batch, first, counter.index, tag)))
        except TransactionFailed as error:
            if not error.is_conflict:
                raise
            # The conflict may be with an earlier copy of this transaction. aiohttp resends a request
            # after a lost connection without saying so, which makes this possible on any attempt.
            stored = await retry(partial(client.get, self._keys.message(first + len(batch) - 1)))
            if stored.flags != tag:
                if 0 not in error.errors:  # the counter is unchanged, so it is behind the messages
                    self._last_number = None
                return None
        return range(first, first + len(batch))

    def _operations(self, batch: list[bytes], first: int, counter_index: int, tag: int) -> list[str]:
        operations = [
            operation("cas", self._keys.counter, b"%d" % (first + len(batch) - 1), Index=counter_index)
        ]
        for number, message in enumerate(batch, first):
            operations.append(operation("cas", self._keys.message(number), message, Index=0, Flags=tag))
        return operations
