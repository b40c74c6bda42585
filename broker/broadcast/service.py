"""Apply the [broadcast] settings to the broker's own queue, and trim it."""

from __future__ import annotations

import logging
from collections.abc import Coroutine, Iterator
from typing import Any

from broker.broadcast.embedded import QUEUE_NAME, EmbeddedBackend
from broker.broadcast.queue import BroadcastQueue
from broker.core.service import Service
from broker.core.state import Core
from broker.errors import BrokerError
from broker.queues.api import Queues
from broker.queues.policy import QueuePolicy

log = logging.getLogger("broker.broadcast")

TRIM_INTERVAL_SECONDS = 60.0


class BroadcastService(Service):
    def __init__(self, core: Core, queues: Queues) -> None:
        settings = core.config.broadcast
        policy = QueuePolicy(
            in_flight=1,
            publishers=frozenset(settings.publishers),
            keep_all=True,
            persistent=True,
            write_every_ack=True,
        )
        queues.set_policy(QUEUE_NAME, policy)
        self.queue = BroadcastQueue(EmbeddedBackend(queues), settings)
        self._queues = queues
        self._trim_at = core.clock() + TRIM_INTERVAL_SECONDS

    def sweep(self, now: float) -> Iterator[Coroutine[Any, Any, None]]:
        if now >= self._trim_at and self._queues.enabled:
            self._trim_at = now + TRIM_INTERVAL_SECONDS
            yield self._trim()

    async def _trim(self) -> None:
        try:
            await self.queue.trim()
        except BrokerError as error:
            log.warning("cannot trim the broadcast queue: %s", error)
