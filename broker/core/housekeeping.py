"""The periodic sweep over all deadlines."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable, Iterator

from broker.core.service import Problem, Service
from broker.core.slices import Step
from broker.core.state import Core
from broker.runtime.timing import sleep
from broker.store.retained_rows import MAX_DELAY_SECONDS

log = logging.getLogger("broker")

SUSPENDED_AFTER_SECONDS = 0.5  # waking this late means that the process was not running
READ_TURNS = 4  # of the event loop, until waiting input has been handled


class Housekeeping(Service):
    """Calls `begin_sweep` every `capacity.sweep_interval` seconds, and lets the pager work."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._next_call: asyncio.Handle | None = None

    async def start(self) -> None:
        if self._core.pager is not None:
            self._core.pager.start()
        interval = self._core.config.capacity.sweep_interval
        if interval:
            self._schedule()
        if interval and self._core.retained.rows is not None:
            # One sweep notices a delayed message, and another ends its delay.
            self._core.retained.rows.delay_seconds = max(0.0, MAX_DELAY_SECONDS - 2 * interval)
            self._core.retained.rows.delay_filters = self._core.config.store.delay_retained

    def problems(self) -> Iterator[Problem]:
        count, size = self._core.journal.unsynced()
        if count:
            text = (
                f"{count} messages ({size} bytes) are only in memory until the disk of store.path takes them"
            )
            yield Problem(f"{text}, and a restart would lose them", "capacity")

    async def stop(self) -> None:
        self._core.store_time.now()  # the last commit includes a step since the latest sweep
        if self._next_call is not None:
            self._next_call.cancel()
            # Handle the acknowledgements that have arrived, so that their messages are not repeated.
            for _ in range(READ_TURNS):
                await sleep(0)
        if self._core.pager is not None:
            await self._core.pager.stop()

    def _schedule(self) -> None:
        """Set a timer, which costs an idle broker less than a sleeping task."""
        loop = asyncio.get_running_loop()
        interval = self._core.config.capacity.sweep_interval
        self._next_call = loop.call_later(interval, self._wake, loop.time() + interval)

    def _wake(self, due: float) -> None:
        # Read the packets that arrived during a suspension, so that their senders do not time out.
        was_suspended = asyncio.get_running_loop().time() - due > SUSPENDED_AFTER_SECONDS
        self._sweep_after(READ_TURNS if was_suspended else 0)

    def _sweep_after(self, turns: int) -> None:
        if turns:
            self._next_call = asyncio.get_running_loop().call_soon(self._sweep_after, turns - 1)
            return
        try:
            begin_sweep(self._core)
        except Exception:
            log.exception("unexpected error while looking at deadlines")
        finally:
            self._schedule()


def begin_sweep(core: Core) -> list[asyncio.Future[None]]:
    """Begin to act on every deadline that has passed. Return futures for the ends of the jobs."""
    now = core.clock()
    core.flow.sweep()
    core.shortage.sweep()
    if core.retained.rows is not None:
        core.retained.rows.sweep(now)
    core.journal.sweep(now)
    core.store_time.now()  # notices a step of the system time
    if core.pager is not None:
        core.pager.sweep()
    jobs: list[Iterable[Step]] = [
        core.access.end_expired_logins(),
        core.retained.expire_in_steps(now),
        core.sessions.drop_expired_messages(now),
        core.router.retries.sweep(now),
        *(service.sweep(now) for service in core.services),
    ]
    return [done for job in jobs if job and (done := core.slicer.add_unless_empty(job))]
