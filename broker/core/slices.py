"""Does bulk work in slices, so that no sweep, mass departure or fan-out keeps other clients waiting.

A *job* is an iterable that does a little work for each item that it yields. It yields None, or a coroutine
for work that may have to wait. All jobs together get one *slice* of time in each turn of the event loop.

A *worker* task takes the steps of one slice and awaits their coroutines, most of which never suspend. If one
does, it keeps that task to itself and another worker goes on. So only work that is waiting has a task.
"""

from __future__ import annotations

import asyncio
import logging
from collections import OrderedDict, deque
from collections.abc import Callable, Coroutine, Iterable
from typing import Any, Generic, TypeVar

from broker.runtime.futures import fail, resolve, start_task
from broker.runtime.timing import monotonic
from broker.store.journal import Journal

log = logging.getLogger("broker")

SLICE_SECONDS = 0.005  # writing the resulting packets and encoding the rows can take as long again
MAX_WORKERS = 32  # new ones in one turn, which limits the coroutines that begin to wait in it
# The journal encodes a batch in one step, and keeps its objects alive until the commit.
MAX_BATCH_CHANGES = 1024
SUSPENDED_STEP_CHANGES = 8  # an estimate, because its changes mix with those of other tasks
DISK_POLL_SECONDS = 0.001

T = TypeVar("T")
Step = Coroutine[Any, Any, object] | None


class Job:
    """The remaining steps of one piece of bulk work."""

    __slots__ = ("done", "error", "first_step", "open_parts", "steps")

    def __init__(self, steps: Iterable[Step]) -> None:
        self.steps = iter(steps)
        self.first_step: Step = None  # taken from `steps` already, and not begun
        self.done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.open_parts = 1  # the iterator, and each of its coroutines that is running
        self.error: Exception | None = None

    def record_error(self, error: Exception) -> None:
        log.error("unexpected error in a will, a deadline or other bulk work", exc_info=error)
        self.error = self.error or error

    def close_part(self) -> None:
        self.open_parts -= 1
        if self.open_parts:
            return
        if self.error is None:
            resolve(self.done)
        else:
            fail(self.done, self.error)


class Slicer:
    """Runs the jobs of one broker. They take turns, and pause while they are ahead of the disk."""

    def __init__(self, journal: Journal) -> None:
        self.tasks: set[asyncio.Task[None]] = set()  # the workers
        self._journal = journal
        self._jobs: deque[Job] = deque()
        self._next_call: asyncio.Handle | None = None  # None while there is no job
        self._turn = 0
        self._deadline = 0.0  # of this turn's slice, or 0 until its first step
        self._worker_count = 1  # for the next turn
        self._has_free_worker = False  # one of this turn's workers has ended without suspending
        self._batch = 0  # the journal's open batch at the latest step
        self._batch_changes = 0  # that jobs have made in it

    def add(self, steps: Iterable[Step]) -> asyncio.Future[None]:
        """Begin a job in the next turn. Return a future for the end of its steps and all their coroutines.

        Errors are logged, and the future fails with the first. Cancelling it does not stop the job.
        """
        return self._begin(Job(steps))

    def add_unless_empty(self, steps: Iterable[Step]) -> asyncio.Future[None] | None:
        """Like `add`, but return None if the slicer is idle and the job has no step.

        An idle slicer takes the first step now. If that is a coroutine, it begins later, so it must not rely
        on a check before it.
        """
        if self._next_call is not None:
            return self.add(steps)  # this turn's slice belongs to the other jobs
        iterator = iter(steps)
        try:
            first_step = next(iterator)
        except StopIteration:
            return None
        except Exception as error:
            job = Job(())
            job.record_error(error)
        else:
            job = Job(iterator)
            job.first_step = first_step
        return self._begin(job)

    def _begin(self, job: Job) -> asyncio.Future[None]:
        self._jobs.append(job)
        if self._next_call is None:
            self._begin_turn()
        return job.done

    def unfinished(self) -> set[asyncio.Future[None]]:
        """Return futures for all present work."""
        return {*self.tasks, *(job.done for job in self._jobs)}

    def drop_jobs(self) -> None:
        """Take no further step of the present jobs. Coroutines that have begun go on in `tasks`."""
        while self._jobs:
            job = self._jobs.popleft()
            if job.first_step is not None:
                job.first_step.close()
            job.close_part()
        if self._next_call is not None:
            self._next_call.cancel()
            self._next_call = None
        self._turn += 1

    def _begin_turn(self) -> None:
        loop = asyncio.get_running_loop()
        if self._is_ahead_of_disk():
            self._journal.hurry()
            self._next_call = loop.call_later(DISK_POLL_SECONDS, self._begin_turn)
            return
        self._deadline = 0.0
        self._has_free_worker = False
        for _ in range(self._worker_count):
            task = start_task(self._work(self._turn))
            self.tasks.add(task)
            task.add_done_callback(self.tasks.discard)
        self._next_call = loop.call_soon(self._end_turn)  # right after the first step of the last worker

    def _end_turn(self) -> None:
        self._turn += 1
        self._next_call = None
        if not self._jobs:
            self._worker_count = 1
            return
        self._worker_count = 1 if self._has_free_worker else min(2 * self._worker_count, MAX_WORKERS)
        self._jobs.rotate(-1)
        self._begin_turn()

    def _is_ahead_of_disk(self) -> bool:
        """Return True if the open batch has its fill. Nothing waits for a disk that has failed or stalled."""
        journal = self._journal
        if self._batch != journal.open_batch:
            self._batch = journal.open_batch
            self._batch_changes = 0
        is_writing = journal.has_store and journal.ready and journal.failure is None
        return (
            self._batch_changes >= MAX_BATCH_CHANGES and is_writing and journal.pending_batch == self._batch
        )

    async def _work(self, turn: int) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._deadline = self._deadline or monotonic() + SLICE_SECONDS
        is_first_step = not self._has_free_worker  # even a process that was not running makes progress
        while self._jobs and (is_first_step or monotonic() < self._deadline) and not self._is_ahead_of_disk():
            is_first_step = False
            changes = self._journal.change_count
            self._batch_changes += SUSPENDED_STEP_CHANGES
            await self._take_step(self._jobs[0])
            if turn != self._turn or task.cancelling():
                return  # others know this task as that of the step, and may wait for its end or cancel it
            self._batch_changes += self._journal.change_count - changes - SUSPENDED_STEP_CHANGES
        self._has_free_worker = True

    async def _take_step(self, job: Job) -> None:
        try:
            work = job.first_step or next(job.steps)
        except Exception as error:
            if not isinstance(error, StopIteration):
                job.record_error(error)
            self._jobs.popleft().close_part()
            return
        if work is None:
            return
        job.first_step = None
        job.open_parts += 1
        try:
            await work
        except Exception as error:
            job.record_error(error)
        finally:
            job.close_part()


class SlicedQueue(Generic[T]):
    """Items that arrive one by one but may be very many, such as lost connections. Each takes one step."""

    def __init__(self, slicer: Slicer, step: Callable[[T], Step]) -> None:
        self._slicer = slicer
        self._step = step
        self._items: OrderedDict[T, None] = OrderedDict()
        self._job: asyncio.Future[None] | None = None

    def __len__(self) -> int:
        return len(self._items)

    def add(self, item: T) -> None:
        if not self._items or self._job is None or self._job.done():
            self._job = self._slicer.add(self._steps())
        self._items[item] = None

    def unfinished(self) -> set[asyncio.Future[None]]:
        """Return a future for the turn of the last item, if any are waiting."""
        return {self._job} if self._items and self._job is not None else set()

    def remove(self, item: T) -> bool:
        """Take out an item that cannot wait for its turn. Return False if it is not waiting."""
        return self._items.pop(item, False) is None

    def pop_all(self) -> list[T]:
        items = list(self._items)
        self._items.clear()
        return items

    def _steps(self) -> Iterable[Step]:
        while self._items:
            yield self._step(self._items.popitem(last=False)[0])
        self._items.clear()  # a dictionary does not shrink by itself
