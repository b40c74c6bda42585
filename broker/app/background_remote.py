"""BackgroundRemoteBroker: a `RemoteBroker` for programs that make blocking calls."""

from __future__ import annotations

import os
import ssl
import threading
from collections.abc import Callable, Coroutine, Iterable
from functools import partial, wraps
from typing import Any, Concatenate, NoReturn, ParamSpec, Self, TypeVar

from broker.app.application import DEFAULT_ATTEMPTS, DEFAULT_CONCURRENCY, F
from broker.app.remote import RemoteBroker
from broker.embedding.thread import BrokerThread, stop_at_exit

P = ParamSpec("P")
T = TypeVar("T")


def _blocking(
    method: Callable[Concatenate[RemoteBroker, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[BackgroundRemoteBroker, P], T]:
    """Return the blocking form of a coroutine method of RemoteBroker."""

    @wraps(method)
    def call(self: BackgroundRemoteBroker, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return self._ensure_thread().call(partial(method, self.broker, *args, **kwargs))

    return call


class BackgroundRemoteBroker:
    """A broker in another process, with the handlers and the blocking calls of `BackgroundBroker`.

    The arguments are those of `RemoteBroker`. So are the methods `publish`, `request` and `get_retained`,
    except that they are not awaited. They work without `start`, which only runs the handlers, and in forked
    children. The handlers stop when the program's main thread ends.

    Attributes:
        broker (RemoteBroker): The underlying object, for coroutines.
    """

    def __init__(
        self,
        address: str | Iterable[str] = "tcp://localhost:1883",
        *,
        user_name: str | None = None,
        password: str | bytes | None = None,
        tls: ssl.SSLContext | None = None,
        timeout: float = 30.0,
    ) -> None:
        self.broker = RemoteBroker(address, user_name=user_name, password=password, tls=tls, timeout=timeout)
        self._thread: BrokerThread | None = None
        self._locks: dict[int, threading.Lock] = {}  # by process, because a fork may copy a held one

    def _ensure_thread(self) -> BrokerThread:
        with self._locks.setdefault(os.getpid(), threading.Lock()):
            if self._thread is None or self._thread.is_forked_copy:
                self._thread = BrokerThread("pybroker-handlers")
                self._thread.start()
                stop_at_exit.add(self)
            return self._thread

    def on(
        self,
        topic: str,
        *,
        name: str | None = None,
        concurrency: int = DEFAULT_CONCURRENCY,
        attempts: int = DEFAULT_ATTEMPTS,
    ) -> Callable[[F], F]:
        """Like `RemoteBroker.on`."""
        return self.broker.on(topic, name=name, concurrency=concurrency, attempts=attempts)

    def login(self, function: Callable[..., object]) -> NoReturn:
        """Raise BrokerError, as `RemoteBroker.login` does."""
        self.broker.login(function)

    def start(self, *, wait: float = 0) -> None:
        """Run the handlers, as `RemoteBroker.start` does. *wait* is ignored, since no port is needed."""
        self._ensure_thread().call(self.broker.start)

    def stop(self) -> None:
        """Stop as `RemoteBroker.stop` does, and end the threads."""
        self._stop(close_thread=True)

    def _stop(self, close_thread: bool) -> None:
        thread = self._thread
        if thread is None or thread.is_forked_copy or self.broker._is_lent:
            return
        thread.call(self.broker.stop)
        self._thread = None
        stop_at_exit.discard(self)
        if close_thread:
            thread.close()

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.stop()

    publish = _blocking(RemoteBroker.publish)
    request = _blocking(RemoteBroker.request)
    get_retained = _blocking(RemoteBroker.get_retained)
