"""BackgroundRemoteBroker: a `RemoteBroker` for programs that make blocking calls."""

from __future__ import annotations

import contextlib
import os
import ssl
import threading
from collections.abc import Callable, Coroutine, Iterable, Iterator
from typing import Any, NoReturn, Self, TypeVar, cast

from broker.app.application import Router
from broker.app.loops import is_in_handler_of
from broker.app.remote import RemoteBroker
from broker.embedding.blocking import BlockingSubscription, CallbackThread, check_callback
from broker.embedding.program import DEFAULT_MAXIMUM
from broker.embedding.thread import BrokerThread, blocking, stop_at_exit
from broker.packet.message import Message
from broker.runtime.misspellings import advise_arguments
from broker.runtime.timing import monotonic

T = TypeVar("T")


class BackgroundRemoteBroker(Router):
    """A broker in another process, with the handlers and the blocking calls of `BackgroundBroker`.

    The arguments are those of `RemoteBroker`. So are the methods `publish`, `request` and `get_retained`,
    except that they are not awaited. They work without `start`, which only runs the handlers, and in forked
    children. The handlers stop when the program's main thread ends.

    Attributes:
        broker (RemoteBroker): The underlying object, for coroutines.
    """

    @advise_arguments
    def __init__(
        self,
        address: str | Iterable[str] = "tcp://localhost:1883",
        *,
        user_name: str | None = None,
        password: str | bytes | None = None,
        tls: ssl.SSLContext | None = None,
        timeout: float = 30.0,
        service: str = "",
        grace_time: float = 5.0,
    ) -> None:
        self.broker = RemoteBroker(
            address,
            user_name=user_name,
            password=password,
            tls=tls,
            timeout=timeout,
            service=service,
            grace_time=grace_time,
        )
        self._application = self.broker._application
        self._thread: BrokerThread | None = None
        self._readers: list[CallbackThread] = []
        self._locks: dict[int, threading.Lock] = {}  # by process, because a fork may copy a held one

    def _ensure_thread(self) -> BrokerThread:
        with self._locks.setdefault(os.getpid(), threading.Lock()):
            if self._thread is None or self._thread.is_forked_copy:
                self._thread = BrokerThread("pybroker-handlers")
                self._thread.start()
                stop_at_exit.add(self)
            return self._thread

    def _call(self, work: Callable[[], Coroutine[Any, Any, T]]) -> T:
        return self._ensure_thread().call(work)

    @contextlib.contextmanager
    def _lend(self) -> Iterator[None]:
        """Like `RemoteBroker._lend`. Blocking calls go to the kit's thread meanwhile, which calls this."""
        own_thread = self._thread
        with self.broker._lend():
            self._thread = cast(BrokerThread, threading.current_thread())
            try:
                yield
            finally:
                self._thread = own_thread

    def login(self, function: Callable[..., object]) -> NoReturn:
        """Raise BrokerError, as `RemoteBroker.login` does."""
        self.broker.login(function)

    def start(self, *, wait: float = 0) -> None:
        """Run the handlers, as `RemoteBroker.start` does. *wait* is ignored, since no port is needed."""
        self._ensure_thread().call(self.broker.start)

    def stop(self) -> None:
        """Stop as `RemoteBroker.stop` does, and end the threads."""
        if is_in_handler_of(self._application):
            self.broker._begin_stop()
        else:
            self._stop(close_thread=True)

    def _stop(self, close_thread: bool) -> None:
        thread = self._thread
        if thread is None or thread.is_forked_copy or self.broker._is_lent:
            return
        deadline = monotonic() + self.broker._grace_time
        CallbackThread.wait_until_idle(self._readers, deadline)
        thread.call(self.broker.stop)
        CallbackThread.join_all(self._readers, deadline)
        self._thread = None
        stop_at_exit.discard(self)
        if close_thread:
            thread.close()

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.stop()

    @advise_arguments
    def subscribe(
        self,
        topic_filter: str,
        callback: Callable[[Message], object] | None = None,
        *,
        qos: int = 2,
        retained: bool = True,
        maximum: int = DEFAULT_MAXIMUM,
    ) -> BlockingSubscription:
        """Like `BackgroundBroker.subscribe`, with the limits and errors of `RemoteBroker.subscribe`."""
        check_callback(callback)

        async def subscribe() -> BlockingSubscription:
            remote = self.broker.subscribe(topic_filter, qos=qos, retained=retained, maximum=maximum)
            subscription = BlockingSubscription(await remote.__aenter__(), lambda: None)
            if callback is not None:
                reader = CallbackThread(subscription, topic_filter, callback)
                reader.start()
                self._readers = [*filter(CallbackThread.is_alive, self._readers), reader]
            return subscription

        return self._call(subscribe)

    publish = blocking(RemoteBroker.publish)
    publish_blocking = publish  # as in BackgroundBroker
    request = blocking(RemoteBroker.request)
    get_retained = blocking(RemoteBroker.get_retained)
