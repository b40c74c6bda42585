"""Apply the [broadcast] settings to the broker's own queue, and trim it.

Every broker runs this service, so it imports the rest of the package on first use.
"""

from __future__ import annotations

import logging
from collections.abc import Coroutine, Iterator
from functools import cached_property
from typing import TYPE_CHECKING, Any

from broker.config.broadcast import QUEUE_NAME
from broker.core.service import Service
from broker.core.state import Core
from broker.errors import BrokerError
from broker.queues.names import queue_log_name
from broker.queues.policy import QueuePolicy
from broker.queues.service import QueueService

if TYPE_CHECKING:
    from broker.broadcast.queue import BroadcastQueue

log = logging.getLogger("broker.broadcast")

TRIM_INTERVAL_SECONDS = 60.0
LOG_NAME = queue_log_name(QUEUE_NAME)


class BroadcastService(Service):
    def __init__(self, core: Core, queues: QueueService) -> None:
        self._settings = core.config.broadcast
        queues.policies[LOG_NAME] = QueuePolicy(
            in_flight=1,
            publishers=frozenset(self._settings.publishers),
            keep_all=True,
            persistent=True,
            write_every_ack=True,
        )
        self._queues = queues
        self._trim_at = core.clock() + TRIM_INTERVAL_SECONDS

    @cached_property
    def queue(self) -> BroadcastQueue:
        from broker.broadcast.embedded import EmbeddedBackend
        from broker.broadcast.queue import BroadcastQueue
        from broker.queues.api import Queues

        return BroadcastQueue(EmbeddedBackend(Queues(self._queues)), self._settings)

    def sweep(self, now: float) -> Iterator[Coroutine[Any, Any, None]]:
        if now >= self._trim_at and self._queues.has_queues:
            self._trim_at = now + TRIM_INTERVAL_SECONDS
            yield self._trim()

    async def _trim(self) -> None:
        try:
            await self._queues.logs.refresh()
            if self._queues.logs.get(LOG_NAME) is not None:
                await self.queue.trim()
        except BrokerError as error:
            log.warning("cannot trim the broadcast queue: %s", error)
