"""BackgroundBroker: a broker in a thread of its own, for programs that make blocking calls."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import os
import threading
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from functools import partial
from typing import Any, Self, TypeVar, cast

from broker.app.application import F, Router
from broker.app.loops import is_in_handler_of
from broker.broker import Broker
from broker.config import Config
from broker.embedding.blocking import BlockingSubscription, CallbackThread, check_callback
from broker.embedding.loops import may_use_embedded_loop
from broker.embedding.program import DEFAULT_MAXIMUM
from broker.embedding.thread import BrokerLoop, BrokerThread, EmbeddedBrokerLoop, blocking, stop_at_exit
from broker.errors import BrokerError
from broker.hook.base import HookBase
from broker.mqtt.client import Client
from broker.packet.message import Message
from broker.runtime.futures import start_task
from broker.runtime.misspellings import advise_arguments
from broker.runtime.timing import monotonic
from broker.stats import Stats

T = TypeVar("T")


class BackgroundBroker(Router):
    """A broker that runs in a thread of its own, for Flask, Django, Jupyter and desktop programs.

    Use it in a `with` block, or call `start`. Any thread may call its methods, and they block until they are
    done. It stops when the program's main thread ends.

    The arguments are those of `Broker`. So are the methods `publish`, `request`, `send`, `disconnect`,
    `disconnect_user`, `list_sessions`, `delete_session`, `list_subscriptions`, `subscribe_client`,
    `unsubscribe_client`, `list_retained`, `get_retained`, `delete_retained`, `list_devices`, `reload` and
    those for users, rules and bans, except that they are not awaited. They raise BrokerError unless the
    broker is running.

    Attributes:
        broker (Broker): The underlying broker, for its other features.
    """

    @advise_arguments
    def __init__(
        self,
        config: Config | str | os.PathLike[str] | None = None,
        *,
        hooks: Sequence[HookBase] | HookBase = (),
        host: str | Sequence[str] | None = None,
        port: int | str | None = None,
        listen: str | Sequence[str] | None = None,
        store: str | os.PathLike[str] | None = None,
    ) -> None:
        self.broker = Broker(config, hooks=hooks, host=host, port=port, listen=listen, store=store)
        self._application = self.broker._application
        self._has_run = False
        self._thread: BrokerThread | None = None
        self._serving: asyncio.Future[None] | None = None  # lets a hook call `request_stop`
        self._callback_threads: list[CallbackThread] = []
        self._changing = threading.Lock()  # held while starting or stopping

    def __repr__(self) -> str:
        return f"<BackgroundBroker {' '.join(self.addresses) if self.running else 'not running'}>"

    @property
    def running(self) -> bool:
        """True from `start` until the broker has stopped."""
        return self._serving is not None and not self._serving.done()

    @property
    def addresses(self) -> list[str]:
        """The URLs that the broker listens on, with the bound ports."""
        return self.broker.addresses

    @property
    def clients(self) -> dict[str, Client]:
        """The connected MQTT clients by ClientID. It is a copy, so any thread can iterate over it."""
        return self.broker._core.clients.copy()

    @property
    def stats(self) -> Stats:
        """The broker's counters."""
        return self.broker.stats

    def login(self, function: F) -> F:
        """Like `Broker.login`."""
        return self.broker.login(function)

    # ---- starting and stopping

    def start(self, *, wait: float = 0) -> None:
        """Start the broker, and return when it accepts connections. *wait* is as in `Broker.start`.

        Raise OSError, ConfigError, StoreError or the error of a hook's `init`, and leave nothing open.
        Raise BrokerError if it is running already.
        """
        if self.broker._lifecycle.is_lent:
            return
        if (thread := self._thread) is not None:
            thread.check_caller()
        with self._changing:
            if self.running:
                raise BrokerError("the broker is started already")
            self._close_thread()
            if self._has_run:  # begin with no state but that of the store
                self._has_run = False
                self.broker._assemble(self.broker._recipe)
            stop_at_exit.add(self)
            loop_type = EmbeddedBrokerLoop if may_use_embedded_loop() else BrokerLoop
            thread = self._thread = BrokerThread("pybroker", loop_type)
            thread.start()
            try:
                thread.call(partial(self._start_serving, wait))
            except BaseException:
                self._close_thread()
                raise

    async def _start_serving(self, wait: float) -> None:
        await self.broker.start(wait=wait)
        self._has_run = True
        self._serving = start_task(self.broker.serve())
        for reader in self._callback_threads:
            if reader.ident is None:  # it was added before the start, when it could not use the broker
                reader.start()

    def stop(self) -> None:
        """Stop as `Broker.stop` does, and end the thread. Do nothing unless it runs in this process.

        Callbacks first have `capacity.grace_time` to handle the messages that are waiting for them.
        """
        if is_in_handler_of(self._application):
            self.broker._lifecycle.begin_stop()
        else:
            self._stop(close_thread=True)

    def _stop(self, close_thread: bool) -> None:
        thread = self._thread
        if thread is None or thread.is_forked_copy or self.broker._lifecycle.is_lent:
            return
        thread.check_caller()
        deadline = monotonic() + self.broker.config.capacity.grace_time
        CallbackThread.wait_until_idle(self._callback_threads, deadline)
        with self._changing:
            if self._thread is not thread:
                return
            try:
                thread.call(self._stop_serving)
            finally:
                if close_thread:
                    self._close_thread()
            callback_threads, self._callback_threads = self._callback_threads, []
        CallbackThread.join_all(callback_threads, deadline)

    async def _stop_serving(self) -> None:
        await self.broker.stop()
        if self._serving is not None:
            await self._serving

    @contextlib.contextmanager
    def _lend(self) -> Iterator[None]:
        """Like `Broker._lend`. Blocking calls go to the current thread meanwhile, which is the kit's."""
        with self.broker._lend():
            self._thread = cast(BrokerThread, threading.current_thread())
            self._serving = asyncio.get_running_loop().create_future()
            try:
                yield
            finally:
                self._thread = self._serving = None

    def _close_thread(self) -> None:
        thread, self._thread = self._thread, None
        if thread is not None:
            thread.close()
        stop_at_exit.discard(self)

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.stop()

    # ---- calls

    def call(self, awaitable: Awaitable[T]) -> T:
        """Await *awaitable* in the broker's thread and return its result, as in `call(broker.sweep())`."""

        async def wait() -> T:
            return await awaitable

        try:
            return self._call(wait)
        except BrokerError:
            if (
                inspect.iscoroutine(awaitable)
                and inspect.getcoroutinestate(awaitable) == inspect.CORO_CREATED
            ):
                awaitable.close()
            raise

    def _call(self, work: Callable[[], Coroutine[Any, Any, T]]) -> T:
        return self._running_thread().call(work)

    def _running_thread(self) -> BrokerThread:
        thread = self._thread
        if thread is not None:
            thread.check_caller()
        if thread is None or not self.running:
            raise BrokerError("the broker is not running; call start() or use `with BackgroundBroker()`")
        return thread

    publish = blocking(Broker.publish)
    publish_blocking = publish  # so that a plain handler runs on every kind of broker
    request = blocking(Broker.request)
    disconnect_user = blocking(Broker.disconnect_user)
    send = blocking(Broker.send)
    disconnect = blocking(Broker.disconnect)
    list_sessions = blocking(Broker.list_sessions)
    delete_session = blocking(Broker.delete_session)
    list_subscriptions = blocking(Broker.list_subscriptions)
    subscribe_client = blocking(Broker.subscribe_client)
    unsubscribe_client = blocking(Broker.unsubscribe_client)
    list_retained = blocking(Broker.list_retained)
    get_retained = blocking(Broker.get_retained)
    delete_retained = blocking(Broker.delete_retained)
    reload = blocking(Broker.reload)
    list_devices = blocking(Broker.list_devices)
    list_users = blocking(Broker.list_users)
    add_user = blocking(Broker.add_user)
    set_password = blocking(Broker.set_password)
    delete_user = blocking(Broker.delete_user)
    set_rules = blocking(Broker.set_rules)
    set_common_rules = blocking(Broker.set_common_rules)
    list_bans = blocking(Broker.list_bans)
    ban = blocking(Broker.ban)
    unban = blocking(Broker.unban)

    def ask_again(self, client_id: str | None = None) -> None:
        """Apply changed permissions, as `Broker.ask_again` does."""
        self.broker.ask_again(client_id)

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
        """Subscribe, and return an iterator over the messages. The options are those of `Broker.subscribe`.

        With *callback*, a thread of the subscription reads them instead and calls `callback(message)` for
        each, in order. The callback may block and may use the broker. Its errors are logged.

        A subscription that is made before the first `start` also gets the wills that the start publishes.
        """
        check_callback(callback)

        def open_subscription() -> BlockingSubscription:
            local = self.broker.subscribe(topic_filter, qos=qos, retained=retained, maximum=maximum)
            subscription = BlockingSubscription(local, self._check_caller)
            if callback is not None:
                reader = CallbackThread(subscription, topic_filter, callback)
                if self.running:
                    reader.start()
                unfinished = [each for each in self._callback_threads if each.is_alive() or not each.ident]
                self._callback_threads = [*unfinished, reader]
            return subscription

        async def open_in_thread() -> BlockingSubscription:
            if not self.broker._mqtt_server.accepting:  # nothing would ever end the subscription
                raise BrokerError("the broker is stopping")
            return open_subscription()

        if self._thread is None and not self._has_run:
            return open_subscription()
        return self._call(open_in_thread)

    def _check_caller(self) -> None:
        if (thread := self._thread) is not None:
            thread.check_caller()
