"""Simulated time for a whole process, so that an outage of an hour takes about a second.

Time stands still while any thread works. When all of them wait, it jumps to the earliest deadline. So a
call can take 100 ms, every timer fires in order, and the load of the machine changes no result.

The test kit's clock would not do here. It moves neither followers, bridges nor the store, and it stops
until a call has ended.
"""

import asyncio
import math
import os
import queue
import resource
import selectors
import threading
import time
from collections import Counter
from contextlib import contextmanager, nullcontext
from functools import partial
from importlib.machinery import BuiltinImporter

START_SECONDS = 100_000.0
UNIX_START_SECONDS = 1_800_000_000
ITERATION_SECONDS = 50e-6  # of the event loop, so that a loop that never sleeps still reaches its deadline
READINGS_PER_ITERATION = 1000  # so many readings count as one, for code that spins on the clock

# Housekeeping runs several times a second, and would take most of the CPU time of a quiet hour. So a short
# timer that keeps being set while no socket has input gets longer each time.
POLLING_SECONDS = (0.05, 0.5)
POLLING_GROWTH = 4
MAX_POLLING_SECONDS = 10

THREADS = "/proc/self/task"
TIMED_OUT = object()


class Clock:
    def __init__(self):
        self.now = START_SECONDS
        self._readings = 0
        self._polls = Counter()  # since the last input, by their delay
        self._alarms = {}  # the deadlines of sleeping threads, by the function that wakes each

    def read(self):
        self._readings += 1
        if self._readings > READINGS_PER_ITERATION:
            self.count_iteration()
        return self.now

    def count_iteration(self):
        self._readings = 0
        self.now += ITERATION_SECONDS

    def note_activity(self):
        self._polls.clear()

    def stretch(self, seconds):
        """Return the real length of a timer."""
        kind = round(seconds, 2)
        if not POLLING_SECONDS[0] <= kind <= POLLING_SECONDS[1]:
            return seconds
        self._polls[kind] += 1
        return min(seconds * POLLING_GROWTH ** min(self._polls[kind] - 1, 4), MAX_POLLING_SECONDS)

    @contextmanager
    def alarm(self, seconds, wake):
        """Call *wake* if the block, which must not be in the main thread, lasts for *seconds*."""
        self._alarms[wake] = self.now + seconds
        try:
            yield
        finally:
            self._alarms.pop(wake, None)

    def jump(self, seconds):
        """Move on by at most *seconds*. All other threads must be asleep."""
        first_alarm = min(self._alarms.values(), default=math.inf)
        self.now = max(self.now, min(self.now + seconds, first_alarm))
        if first_alarm > self.now:
            return
        for wake in [wake for wake, deadline in self._alarms.items() if deadline <= self.now]:
            if self._alarms.pop(wake, None):
                wake()


CLOCK = Clock()


def is_main_thread():
    return threading.current_thread() is threading.main_thread()


class TimedQueue(queue.SimpleQueue):
    def get(self, block=True, timeout=None):
        if not (block and timeout):
            return super().get(block, timeout)
        with CLOCK.alarm(CLOCK.stretch(timeout), partial(self.put, TIMED_OUT)):
            item = super().get()
        if item is TIMED_OUT:
            raise queue.Empty
        return item


def sleep(seconds):
    if is_main_thread():
        CLOCK.now += seconds
    else:
        is_over = threading.Event()
        with CLOCK.alarm(seconds, is_over.set):
            is_over.wait()


class OtherThreads:
    """Tells from /proc whether the threads beside the main one have anything left to do."""

    def __init__(self):
        self._files = []  # with the state of each thread
        self._sleeps = 0

    def wait_until_asleep(self):
        while not self._are_asleep():
            os.sched_yield()

    def _are_asleep(self):
        """A thread that only waits for the GIL looks asleep, but the first system call here wakes it."""
        try:
            if os.stat(THREADS).st_nlink != len(self._files) + 3:  # this thread, "." and ".."
                self._open_files()
            states = {os.pread(file, 64, 0).rpartition(b") ")[2][:1] for file in self._files}
        except OSError:  # a thread has ended
            self._close_files()
            return False
        before = self._sleeps
        self._sleeps = self._count_sleeps()
        return states <= {b"S"} and self._sleeps == before

    def _open_files(self):
        self._close_files()
        for thread_id in set(os.listdir(THREADS)) - {str(os.getpid())}:
            self._files.append(os.open(f"{THREADS}/{thread_id}/stat", os.O_RDONLY))

    def _close_files(self):
        while self._files:
            os.close(self._files.pop())

    def _count_sleeps(self):
        process = resource.getrusage(resource.RUSAGE_SELF)
        return process.ru_nvcsw - resource.getrusage(resource.RUSAGE_THREAD).ru_nvcsw


OTHER_THREADS = OtherThreads()


class SimulatedSelector(selectors.EpollSelector):
    """The event loop of the main thread moves the clock. Those of other threads sleep until it wakes them."""

    def __init__(self):
        super().__init__()
        self._bell = os.eventfd(0)
        self.register(self._bell, selectors.EVENT_READ)

    def select(self, timeout=None):
        seconds = math.inf if timeout is None else timeout
        events = self._jump(seconds) if is_main_thread() else self._sleep(seconds)
        if events:
            CLOCK.note_activity()
        return events

    def _jump(self, seconds):
        OTHER_THREADS.wait_until_asleep()
        CLOCK.count_iteration()
        events = super().select(0)
        CLOCK.jump(0 if events else seconds - ITERATION_SECONDS)
        return events

    def _sleep(self, seconds):
        with CLOCK.alarm(seconds, partial(os.eventfd_write, self._bell, 1)) if seconds else nullcontext():
            ready = super().select(None if seconds else 0)
        events = [(key, mask) for key, mask in ready if key.fd != self._bell]
        if len(events) < len(ready):
            os.eventfd_read(self._bell)
        return events


async def pause(seconds):
    """Like `asyncio.sleep`, but never stretched."""
    loop = asyncio.get_running_loop()
    is_over = asyncio.Event()
    loop.call_at(loop.time() + seconds, is_over.set)
    await is_over.wait()


def install():
    """Replace the clocks of this process. Call this before importing the broker."""

    def read_unix():
        return CLOCK.read() - START_SECONDS + UNIX_START_SECONDS

    def patch(module):
        module.monotonic = module.perf_counter = CLOCK.read
        module.clock_gettime = lambda _: CLOCK.read()
        module.time = read_unix
        module.time_ns = lambda: int(read_unix() * 1e9)
        module.thread_time = module.process_time = lambda: 0.0
        module.sleep = sleep

    def load_patched(module, load=BuiltinImporter.exec_module):
        load(module)
        if module.__name__ == "time":
            patch(module)

    def call_later(loop, delay, *arguments, call=asyncio.BaseEventLoop.call_later, **options):
        return call(loop, CLOCK.stretch(delay), *arguments, **options)

    patch(time)
    BuiltinImporter.exec_module = load_patched  # the broker loads a second `time`, to evade tests' patches
    queue.SimpleQueue = TimedQueue
    selectors.DefaultSelector = SimulatedSelector
    asyncio.BaseEventLoop.call_later = call_later
    os.cpu_count = lambda: 1  # or the broker would poll for replies that only its own thread can send
