"""The thread of a broker that has one of its own: a BackgroundBroker, or the broker of a test."""

from __future__ import annotations

import asyncio
import atexit
import concurrent.futures.thread  # noqa: F401  its exit handler must be older than ours; see `_stop_all`
import os
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from contextlib import suppress
from functools import partial, wraps
from typing import Any, Concatenate, ParamSpec, Protocol, TypeVar

from broker.errors import BrokerError
from broker.runtime.subprocesses import SubprocessLoop
from broker.runtime.threads import other_process_error, submit, wait_for_result
from broker.runtime.timing import monotonic
from broker.transport.epoll import EpollConnection
from broker.transport.loop import EmbeddedLoop
from broker.transport.tcp import TcpConnection

P = ParamSpec("P")
T = TypeVar("T")


class BrokerLoop(SubprocessLoop):
    """An event loop that keeps real time while a test has frozen it, and can close lingering sockets at once.

    A closed connection may keep its socket for a second, so that the peer can read the last bytes. The
    broker has forgotten it by then, and only its timer would release the socket.
    """

    def __init__(self) -> None:
        super().__init__()
        self._lingering: set[EpollConnection | TcpConnection] = set()

    def time(self) -> float:
        return monotonic()

    def call_later(  # type: ignore[override]
        self, delay: float, callback: Callable[..., object], *args: Any, **options: Any
    ) -> asyncio.TimerHandle:
        timer = super().call_later(delay, callback, *args, **options)
        owner = getattr(callback, "__self__", None)
        if isinstance(owner, EpollConnection | TcpConnection):
            self._lingering.add(owner)
            self.call_at(timer.when(), self._lingering.discard, owner)
        return timer

    def abort_lingering(self) -> None:
        while self._lingering:
            self._lingering.pop().abort()


class EmbeddedBrokerLoop(BrokerLoop, EmbeddedLoop):
    """A `BrokerLoop` with the cheaper wake-ups of `EmbeddedLoop`."""


class BrokerThread(threading.Thread):
    """Runs an event loop from `start` until `close`."""

    def __init__(self, name: str, loop_type: type[BrokerLoop] = BrokerLoop) -> None:
        super().__init__(name=name, daemon=True)
        self.loop = loop_type()
        self._process_id = os.getpid()
        self._running = threading.Event()
        self._closing = asyncio.Event()

    @property
    def is_forked_copy(self) -> bool:
        """True in a forked child, which has this object but not the thread."""
        return self._process_id != os.getpid()

    def start(self) -> None:
        """Return when the loop is running."""
        super().start()
        self._running.wait()

    def run(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self.loop) as runner:
            runner.run(self._wait_for_close())

    async def _wait_for_close(self) -> None:
        self._running.set()
        await self._closing.wait()
        self.loop.abort_lingering()

    def check_caller(self) -> None:
        """Raise BrokerError if the calling thread could never get an answer from this one."""
        if self.is_forked_copy:
            raise other_process_error(self._process_id)
        if threading.current_thread() is self:
            raise BrokerError(
                "a blocking call cannot wait for its own thread. In an async handler, await the underlying "
                "broker, as in `await broker.broker.publish(...)`. In a hook, use the broker passed to init()"
            )

    def submit(self, work: Callable[[], Coroutine[Any, Any, T]]) -> Future[T]:
        """Start `work()` in the loop. Raise BrokerError if the loop has stopped."""
        if self.is_forked_copy:
            raise other_process_error(self._process_id)
        return submit(self.loop, work())

    def call(self, work: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Run `work()` in the loop, and return its result or raise its error."""
        self.check_caller()
        return wait_for_result(self.loop, self.submit(work))

    def close(self) -> None:
        """Cancel the remaining tasks, and wait for this thread and the loop's worker threads to end."""
        self.loop.call_soon_threadsafe(self._closing.set)
        self.join()


class Stoppable(Protocol):
    def _stop(self, close_thread: bool) -> None: ...


stop_at_exit: set[Stoppable] = set()


def _stop_all() -> None:
    """Stop the brokers that the program has left running.

    Stopping needs worker threads, which `concurrent.futures` refuses by the time that `atexit` runs. Closing
    a loop starts a thread, which Python 3.12 refuses here, so the loops are left to end with the process.
    """
    for broker in tuple(stop_at_exit):
        broker._stop(close_thread=False)


with suppress(RuntimeError):  # the module is imported while the interpreter shuts down
    getattr(threading, "_register_atexit", atexit.register)(_stop_all)


def blocking(
    method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[Any, P], T]:
    """Return the blocking form of a coroutine method, for a class that has `broker` and `_call`."""

    @wraps(method)
    def call(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> T:
        result: T = self._call(partial(method, self.broker, *args, **kwargs))
        return result

    return call
