"""Run a user's parser in a child process, so that a hang or a crash costs only one message.

The parent sends a topic and a payload, and the child answers with a value or a reason for quarantine. A child
that fails is replaced. It cannot outlive its parent for long: an idle child exits when its pipe closes, and
a busy one is ended by a timer whose signal has the default action.

After a timeout the parser gets less time. That shorter limit counts only time spent computing or sleeping,
not waiting for a core, so a busy machine does not turn good messages into bad ones.
"""

from __future__ import annotations

import faulthandler
import gc
import os
import select
import signal
import sys
import time
import weakref
from collections.abc import Callable, Hashable
from contextlib import suppress
from functools import lru_cache
from multiprocessing.connection import Connection, Pipe
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

from spark.silver.encodings import Parser

MIN_LOAD_SECONDS = 30.0  # importing a large library takes longer than decoding a message
MIN_LIMIT_SECONDS = 0.1
GRACE_SECONDS = 2.0  # before the parent ends a child that has disabled its timer
POLL_MILLISECONDS = 20
MEMORY_SECONDS = 600  # after this long, failures are forgotten, in case their cause has passed


class Answer(NamedTuple):
    value: Any = None
    reason: str | None = None
    seconds: float = 0.0


class ChildFailed(Exception):
    """The child has ended without an answer."""


class ChildTimedOut(ChildFailed):
    pass


class History:
    """What one parser has done recently in this process. It outlasts readers, which live for one task."""

    def __init__(self) -> None:
        self.slowest_seconds = 0.0
        self.timeouts = 0
        self.hung_topics: set[str] = set()
        self.failures: dict[int, list[str]] = {}  # reasons, by the hash of the topic and the payload

    def limit(self, topic: str, timeout: float) -> float:
        """Halve the limit with each timeout, but keep it well above what good messages have needed."""
        floor = timeout / (100 if topic in self.hung_topics else 10)
        return max(timeout * 0.5**self.timeouts, floor, 5 * self.slowest_seconds, MIN_LIMIT_SECONDS)


@lru_cache(maxsize=64)
def _history(identity: Hashable, period: float) -> History:
    return History()


def isolated(load: Callable[[], Parser], label: str, timeout: float, identity: Hashable) -> Parser:
    """Return a parser that runs `load()` and its result in a child. Raise ValueError if loading fails.

    The child ends when the parser is no longer referenced. Parsers of equal *identity* share a history.
    """
    return IsolatedParser(load, label, timeout, identity) if hasattr(os, "fork") else load()


class IsolatedParser:
    def __init__(self, load: Callable[[], Parser], label: str, timeout: float, identity: Hashable) -> None:
        self._load = load
        self._label = label
        self._timeout = timeout
        self._identity = identity
        self._child = self._start()

    def _start(self) -> Child:
        seconds = max(self._timeout, MIN_LOAD_SECONDS)
        child = Child(self._load, seconds)
        try:
            reason = child.exchange(None, seconds, seconds).reason
        except ChildFailed as error:
            reason = f"cannot load {self._label}: {error}"
        if reason is not None:
            child.stop()
            raise ValueError(reason)
        return child

    def __call__(self, topic: str, payload: bytes) -> Any:
        history = _history(self._identity, time.monotonic() // MEMORY_SECONDS)
        key = hash((topic, payload))
        reasons = history.failures.get(key, [])
        if len(reasons) > 1:  # one failure could be an accident
            raise ValueError(reasons[0])
        try:
            answer = self._ask(topic, payload, history.limit(topic, self._timeout))
        except ChildFailed as error:
            if isinstance(error, ChildTimedOut):
                history.timeouts += 1
                history.hung_topics.add(topic)
            history.failures[key] = [*reasons, f"{self._label}: {error}"]
            raise ValueError(history.failures[key][0]) from None
        history.slowest_seconds = max(history.slowest_seconds, answer.seconds)
        if answer.reason is not None:
            raise ValueError(answer.reason)
        return answer.value

    def _ask(self, topic: str, payload: bytes, limit: float) -> Answer:
        if self._child.is_running:
            try:
                return self._child.exchange((topic, payload), self._timeout, limit)
            except ChildTimedOut:
                raise
            except ChildFailed:
                pass  # an earlier message or an outside signal may be to blame, so ask a new child
        try:
            self._child = self._start()
        except ValueError as error:
            raise RuntimeError(str(error)) from None  # not this message's fault, so no reason for quarantine
        return self._child.exchange((topic, payload), self._timeout, limit)


class Child:
    """One forked process, and the parent's end of its pipe."""

    def __init__(self, load: Callable[[], Parser], load_seconds: float) -> None:
        self._pipe, other_end = Pipe()
        with other_end:
            self._pid = os.fork()
            if self._pid == 0:
                _serve(other_end, load, load_seconds)
        self.stop = weakref.finalize(self, _stop, os.getpid(), self._pid, self._pipe)
        self._poller = select.poll()
        self._poller.register(self._pipe, select.POLLIN)

    @property
    def is_running(self) -> bool:
        return self.stop.alive

    def exchange(self, message: tuple[str, bytes] | None, timeout: float, limit: float) -> Answer:
        """Send *message*, if any, and return the next answer. Otherwise stop the child; raise ChildFailed."""
        has_ended = False
        try:
            if message is not None:
                self._pipe.send((*message, timeout, limit if limit < timeout else 0))
            if self._wait(timeout, limit):
                return Answer(*self._pipe.recv())
        except (EOFError, OSError):
            has_ended = True
        except BaseException:
            self.stop()  # its answer would be taken for that of the next message
            raise
        code = self.stop() or 0
        if not has_ended or -code in (signal.SIGALRM, signal.SIGPROF):
            early = ", shortened after earlier timeouts" if limit < timeout else ""
            raise ChildTimedOut(f"timed out (timeout = {timeout:g} s{early})")
        if code < 0:
            raise ChildFailed(f"crashed with signal {-code} ({signal.strsignal(-code)})")
        raise ChildFailed(f"ended its process with exit code {code}")

    def _wait(self, timeout: float, limit: float) -> bool:
        """Return True when the pipe is readable, or False when the child has had its time."""
        waited = slept = 0.0
        while not self._poller.poll(POLL_MILLISECONDS):
            waited += POLL_MILLISECONDS / 1000  # not the clock, which also runs while the machine is paused
            with suppress(OSError):  # without Linux's /proc, a sleeping child gets the whole timeout
                if Path(f"/proc/{self._pid}/stat").read_bytes().rpartition(b") ")[2].startswith(b"S"):
                    slept += POLL_MILLISECONDS / 1000
            if slept > limit or waited > timeout + GRACE_SECONDS:
                return False
        return True


def _stop(owner: int, pid: int, pipe: Connection) -> int | None:
    """End the child and the processes that it started. Return its exit code."""
    if os.getpid() != owner:
        return None
    for kill in (os.kill, os.killpg):  # a new child does not have its own group yet
        with suppress(OSError):
            kill(pid, signal.SIGKILL)
    pipe.close()
    try:
        return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    except ChildProcessError:  # the program ignores SIGCHLD
        return None


def _serve(pipe: Connection, load: Callable[[], Parser], load_seconds: float) -> NoReturn:
    try:
        _detach(pipe.fileno())
        parser, reason, _ = _timed(load, (), load_seconds, 0)
        pipe.send((None, reason))
        while reason is None:
            topic, payload, timeout, limit = pipe.recv()
            pipe.send(_timed(parser, (topic, payload), timeout, limit))
    finally:
        os._exit(1)


def _timed(
    function: Callable[..., Any], arguments: tuple[Any, ...], timeout: float, cpu_seconds: float
) -> tuple[Any, str | None, float]:
    """Return the fields of an Answer, unless a timer ends the process first."""
    start = time.monotonic()
    signal.setitimer(signal.ITIMER_REAL, timeout)
    signal.setitimer(signal.ITIMER_PROF, cpu_seconds)
    try:
        return function(*arguments), None, time.monotonic() - start
    except ValueError as error:
        return None, str(error), time.monotonic() - start
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.setitimer(signal.ITIMER_PROF, 0)


def _detach(kept_descriptor: int) -> None:
    """Give up the parent's signals, descriptors and garbage."""
    import resource  # not on Windows

    os.setsid()
    signal.set_wakeup_fd(-1)
    for number in (signal.SIGALRM, signal.SIGPROF, signal.SIGTERM, signal.SIGINT, signal.SIGCHLD):
        signal.signal(number, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    faulthandler.disable()
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    gc.freeze()
    gc.enable()
    # Inherited objects still refer to these numbers, so they must not become free for other files.
    null = os.open(os.devnull, os.O_RDWR)
    for descriptor in {*map(int, os.listdir("/dev/fd"))} - {2, null, kept_descriptor}:
        os.dup2(2 if descriptor == 1 else null, descriptor)
    sys.stdout = sys.stderr = os.fdopen(2, "w", buffering=1, errors="backslashreplace", closefd=False)
