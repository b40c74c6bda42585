"""Apply the [broadcast] settings to the broker's own queue, trim it, and report stuck followers.

Every broker runs this service, so it imports the rest of the package on first use.
"""

from __future__ import annotations

import logging
from collections.abc import Coroutine, Iterator
from functools import cached_property
from typing import TYPE_CHECKING, Any

from broker.config.broadcast import QUEUE_NAME
from broker.core.service import Name, Problem, Service
from broker.core.state import Core
from broker.errors import BrokerError, NotFound
from broker.queues.handlers.holdups import wait_for_recall
from broker.queues.handlers.reports import HANGING_SECONDS, HOLDUP_SECONDS
from broker.queues.names import dead_log_name, queue_log_name
from broker.queues.policy import QueuePolicy
from broker.queues.service import QueueService
from broker.runtime.diagnostics import quote
from broker.runtime.threads import call_in_loop
from broker.runtime.timing import monotonic

if TYPE_CHECKING:
    from broker.broadcast.queue import BroadcastQueue
    from broker.broadcast.receiver import Receiver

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
        from broker.broadcast.log import BroadcastLog
        from broker.broadcast.queue import BroadcastQueue
        from broker.queues.api import Queues

        return BroadcastQueue(
            EmbeddedBackend(Queues(self._queues), BroadcastLog(self._queues, LOG_NAME)), self._settings
        )

    def _list_receivers(self) -> list[Receiver]:
        return list(self.queue._receivers) if "queue" in vars(self) else []

    def problems(self) -> Iterator[Problem]:
        names = (Name("queue", QUEUE_NAME),)
        dead = self._queues.logs.get(dead_log_name(QUEUE_NAME))
        if dead is not None and (count := dead.count):
            letters = "1 dead letter" if count == 1 else f"{count} dead letters"
            advice = f"use `pybroker ctl dead {QUEUE_NAME}` with `--retry all` or `--delete`"
            yield Problem(f"the broadcast queue has {letters}; {advice}", "queues", names, is_shared=True)
        now = monotonic()
        for receiver in self._list_receivers():
            if (turn := receiver.turn) is None:
                continue
            if now - turn.call_began_at >= HANGING_SECONDS:
                state = f"its handler has been busy for over {HANGING_SECONDS:g} s"
            elif turn.error and now - turn.began_at >= HOLDUP_SECONDS:
                state = f"its handler fails: {turn.error}"
            else:
                continue
            yield Problem(
                f"the node {quote(receiver.node)} is stuck at message {turn.number} of the broadcast queue, "
                f"because {state}; fix the cause, or make that message a dead letter with "
                f"`pybroker ctl dead {QUEUE_NAME} --reject {turn.number}`",
                "queues",
                names,
            )

    async def reject(self, number: int) -> bool:
        """Have the followers here give up a message, or with 0 each that fails once more. Raise NotFound.

        Return False if they have not done so yet. A follower whose handler works is left alone.
        """
        now = monotonic()
        stuck = [
            (receiver, turn)
            for receiver in self._list_receivers()
            if (turn := receiver.turn) and number in (0, turn.number)
            if turn.error or now - turn.call_began_at >= HANGING_SECONDS
        ]
        stored = self._queues.logs.get(LOG_NAME)
        if stored is None or not stuck:
            subject = f"message {number}" if number else "a message"
            raise NotFound(f"no follower in this program is stuck at {subject} of the broadcast queue")
        for receiver, turn in stuck:
            if number:
                call_in_loop(turn.loop, receiver.recall, turn)
            else:
                receiver.last_rejectable_number = stored.newest
        if number:
            await wait_for_recall(lambda: all(receiver.turn is not turn for receiver, turn in stuck))
        return all(turn.is_set_aside for _, turn in stuck)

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
