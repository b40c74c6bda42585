"""Moves the computation of TLS handshakes out of the event loop during a burst of connections.

A handshake takes as long as dozens of messages, and OpenSSL releases the GIL meanwhile. Handing a step to
another thread costs time too, so occasional handshakes stay in the loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Callable
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any, TypeVar

from broker.runtime.futures import resolve
from broker.runtime.timing import monotonic, thread_time

T = TypeVar("T")
Outcome = asyncio.Future[tuple[Any, Exception | None]]
Job = tuple[Callable[[], Any], Outcome]

# A burst begins when the steps have taken more than this share of the time, by a margin.
QUIET_SHARE = 0.1
BURST_MARGIN_SECONDS = 0.01
MAX_EXCESS_SECONDS = 0.05  # limits how long a burst is remembered
MAX_WAITING_STEPS = 32  # further connections stay in the kernel's backlog, where their timeout does not run
# A loop that is busy with Python code rarely gives up the GIL. It then runs some of the steps itself.
CHECK_SECONDS = 0.1
MIN_THREAD_SHARE = 0.1


class HandshakeThread:
    """Runs the steps of one listener's handshakes. Its thread starts with the first burst."""

    def __init__(self) -> None:
        self._jobs: SimpleQueue[Job | None] | None = None  # None while there is no thread
        self._excess_seconds = 0.0
        self._counted_at = 0.0
        self._thread_seconds = 0.0  # of CPU time, since `_check_progress` was scheduled
        self._check: asyncio.TimerHandle | None = None

    def is_behind(self) -> bool:
        """Return True if the listener should not accept further connections yet."""
        return self._jobs is not None and self._jobs.qsize() >= MAX_WAITING_STEPS

    async def run(self, step: Callable[[], T]) -> T:
        """Return the result of *step*, which must not use the event loop. It may outlast a cancellation."""
        jobs = self._start() if self._is_burst() else None
        if jobs is None:
            return self._measure(step)
        outcome: Outcome = asyncio.get_running_loop().create_future()
        jobs.put((step, outcome))
        self._schedule_check()
        result, error = await outcome
        if error is not None:
            raise error
        return result  # type: ignore[no-any-return]

    def stop(self) -> None:
        """Let the thread end. The caller has cancelled all calls of `run`."""
        if self._check is not None:
            self._check.cancel()
            self._check = None
        if self._jobs is not None:
            self._jobs.put(None)
            self._jobs = None

    def _is_burst(self) -> bool:
        now = monotonic()
        remaining = min(self._excess_seconds, MAX_EXCESS_SECONDS) - (now - self._counted_at) * QUIET_SHARE
        self._excess_seconds = max(remaining, 0.0)
        self._counted_at = now
        return self._excess_seconds > BURST_MARGIN_SECONDS

    def _measure(self, step: Callable[[], T]) -> T:
        began = thread_time()
        try:
            return step()
        finally:
            self._excess_seconds += thread_time() - began

    def _start(self) -> SimpleQueue[Job | None] | None:
        """Return the thread's queue, or None if the system allows no further thread."""
        if self._jobs is None:
            jobs: SimpleQueue[Job | None] = SimpleQueue()
            work = partial(self._work, jobs, asyncio.get_running_loop())
            with contextlib.suppress(RuntimeError):
                threading.Thread(target=work, name="pybroker-tls", daemon=True).start()
                self._jobs = jobs
        return self._jobs

    def _schedule_check(self) -> None:
        if self._check is None:
            self._thread_seconds = 0.0
            self._check = asyncio.get_running_loop().call_later(CHECK_SECONDS, self._check_progress)

    def _check_progress(self) -> None:
        """Run waiting steps here if the thread has hardly been running."""
        self._check = None
        jobs = self._jobs
        if jobs is None:
            return
        if self._thread_seconds < MIN_THREAD_SHARE * CHECK_SECONDS:
            deadline = monotonic() + CHECK_SECONDS / 2
            with contextlib.suppress(Empty):
                while monotonic() < deadline and (job := jobs.get_nowait()) is not None:
                    self._run_job(job, resolve)
        if not jobs.empty():
            self._schedule_check()

    def _run_job(self, job: Job, report: Callable[[Outcome, Any], object]) -> None:
        step, outcome = job
        if outcome.done():  # the handshake has timed out
            return
        try:
            result: tuple[Any, Exception | None] = (self._measure(step), None)
        except Exception as error:
            result = (None, error)
        report(outcome, result)

    def _work(self, jobs: SimpleQueue[Job | None], loop: asyncio.AbstractEventLoop) -> None:
        def report(outcome: Outcome, result: object) -> None:
            loop.call_soon_threadsafe(resolve, outcome, result)

        with contextlib.suppress(RuntimeError):  # the event loop has been closed
            for job in iter(jobs.get, None):
                began = thread_time()
                self._run_job(job, report)
                self._thread_seconds += thread_time() - began
                del job  # an idle thread must not keep its last connection
