"""RemoteBroker: handlers and calls for a broker in another process."""

from __future__ import annotations

import asyncio
import contextlib
import os
import secrets
import ssl
import threading
from collections.abc import Callable, Coroutine, Iterable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any, Never, NoReturn, Self, TypeVar

from broker.app.application import Router
from broker.app.blocking import block_on
from broker.app.calls import Host
from broker.app.handler import Handler
from broker.app.loops import is_in_handler_of, mark_hop
from broker.app.places import step_aside
from broker.app.remote_calls import Caller
from broker.app.remote_session import RemoteSession
from broker.app.remote_subscription import RemoteSubscription, make_request
from broker.app.requests import DEFAULT_TIMEOUT_SECONDS
from broker.app.runners import Runners
from broker.embedding.arguments import check_text, to_seconds
from broker.embedding.lifecycle import ALREADY_RUNNING
from broker.embedding.local import LocalSubscription
from broker.embedding.program import DEFAULT_MAXIMUM, build_message, check_subscription
from broker.embedding.signals import stop_on_signals
from broker.errors import BrokerError
from broker.packet.message import Message
from broker.packet.packets import Properties
from broker.queues.handlers.names import SHARED, handler_log_name
from broker.queues.handlers.reports import MAX_REPORTED_QUEUES, WorkerReport, queue_key
from broker.queues.remote import RemoteQueues
from broker.runtime.futures import start_task
from broker.runtime.misspellings import advise_arguments, refuse_arguments
from broker.runtime.payloads import Payload
from broker.runtime.placeholders import warn_of_placeholder
from broker.runtime.threads import (
    await_in_loop,
    call_in_loop,
    running_loop,
    runs_in_other_thread,
    submit,
    wait_for_result,
)
from broker.runtime.timing import monotonic
from broker.topic.name import check_topic_name

T = TypeVar("T")

REPORT_SECONDS = 5.0
START_PATIENCE_SECONDS = 5.0


class RemoteBroker(Router):
    """A broker in another process, or a cluster, with the handlers and calls of `Broker`.

    The calls connect when they are first used. The handlers run from `start` to `stop`, and all processes
    that run a handler share its messages. Lost connections are opened again.

    Args:
        address: A `tcp://`, `tls://`, `ws://` or `wss://` URL, or several for the nodes of a cluster.
        user_name: The User Name to log in with.
        password: The password or token.
        tls: The context for a private CA or a client certificate.
        timeout: The seconds after which a call gives up with ConnectionError.
        service: Goes before the names of the handlers, so that they share no messages with another program's.
        grace_time: The seconds that running handlers have to finish at a stop.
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
        addresses = [address] if isinstance(address, str) else list(address)
        self._make_queues: Callable[[], RemoteQueues] = partial(
            RemoteQueues, address=addresses, user_name=user_name, password=password, tls=tls, timeout=timeout
        )
        self._make_queues()  # validates the arguments
        check_text("service", service)
        self._service = service
        self._grace_time = to_seconds("grace_time", grace_time)
        self._timeout = timeout
        self._clock: Callable[[], float] = monotonic
        super().__init__()
        self._links: tuple[RemoteQueues, Caller] | None = None
        self._linking = threading.Lock()
        self._process_id = os.getpid()
        self._loop: asyncio.AbstractEventLoop | None = None  # in which the handlers run
        self._runners: Runners | None = None
        self._stopping = asyncio.Event()
        self._stopper: asyncio.Task[None] | None = None  # the stop that a handler has begun
        self._taken_ids: set[str] = set()
        self._queue_keys: list[int] = []  # all reports share it, so they include handlers that come later
        self._is_lent = False  # the test kit starts and stops it
        self._on_failure: Callable[[str, BaseException], None] = lambda name, error: None

    def _link(self) -> tuple[RemoteQueues, Caller]:
        """Return the connections of this process. A forked child opens its own."""
        if self._process_id != os.getpid():
            self._process_id = os.getpid()
            self._linking = threading.Lock()
            self._links = self._loop = self._runners = self._application.on_added = None
        with self._linking:
            if self._links is None:
                queues = self._make_queues()
                queues._loop()  # starts its thread
                self._links = (queues, Caller(queues._server, f"app-{secrets.token_hex(8)}", self._timeout))
            return self._links

    # ---- handlers

    def login(self, function: Callable[..., object]) -> NoReturn:
        """Raise BrokerError, because only the process that accepts the clients can check their logins."""
        raise BrokerError(
            "a login function must run in the broker's process: move it to a script that calls "
            "Broker(...).run(), or use the [auth] settings of the daemon"
        )

    @contextlib.contextmanager
    def _lend(self) -> Iterator[None]:
        """Let the test kit connect, start and stop this object, and restore its address afterwards."""
        if self._loop is not None:
            raise BrokerError(ALREADY_RUNNING)
        make_queues = self._make_queues
        on_failure = self._on_failure
        self._is_lent = True
        try:
            yield
        finally:
            self._is_lent = False
            self._make_queues = make_queues
            self._on_failure = on_failure
            self._clock = monotonic

    async def start(self) -> None:
        """Run the handlers in this event loop. Raise MqttError if the broker refuses the login or a handler.

        If the broker cannot be reached, a warning is logged, and the handlers start when it is back.
        """
        await self._application.enter()
        if not self._is_lent:
            await self._start()

    async def _start(self) -> None:
        _, caller = self._link()
        if self._loop is not None:
            raise BrokerError("the handlers are started already")
        self._loop = asyncio.get_running_loop()
        self._stopping = asyncio.Event()
        host = Host(
            self._subscribe,
            self._describe,
            self.publish,
            caller.requests.is_waiting,
            self._on_failure,
            self._clock,
            REPORT_SECONDS,
            self._application,
        )
        runners = self._runners = Runners(host)
        self._application.on_added = self._add
        self._application.on_removed = self._remove
        try:
            await runners.start(self._application.handlers.values(), START_PATIENCE_SECONDS)
        except BaseException:
            await self._stop()
            raise

    def _subscribe(self, handler: Handler) -> RemoteSession:
        queues, _ = self._link()
        return RemoteSession(
            queues._server, queues._loop(), self._full_name(handler), handler.topic_filter, self._taken_ids
        )

    def _full_name(self, handler: Handler) -> str:
        return f"{self._service}.{handler.name}" if self._service else handler.name

    def _log_name(self, handler: Handler) -> str:
        return handler_log_name(SHARED, self._full_name(handler), handler.topic_filter)

    def _describe(self, handler: Handler) -> WorkerReport:
        self._log_name(handler)  # raises ValueError if the service makes it too long
        origin = "" if self._service or handler.options.name else handler.function.origin
        report = handler.describe(self._application.filters_of(handler.name), origin)
        report.service = self._service
        if len(handlers := tuple(self._application.handlers.values())) <= MAX_REPORTED_QUEUES:
            self._queue_keys[:] = [queue_key(self._log_name(each)) for each in handlers]
        else:
            self._queue_keys.clear()
        report.queues = self._queue_keys
        return report

    def _add(self, handler: Handler) -> None:
        runners = self._runners
        loop = self._loop
        assert runners is not None and loop is not None
        if runs_in_other_thread(loop):
            wait_for_result(loop, submit(loop, runners.start([handler], START_PATIENCE_SECONDS)))
        else:
            runners.add(handler)

    def _remove(self, handler: Handler) -> None:
        if self._runners is not None and self._process_id == os.getpid():
            call_in_loop(self._loop, self._runners.remove, handler, self._grace_time)

    async def stop(self) -> None:
        """Give running handlers `grace_time` to finish, and close the connections.

        In a handler, it returns as soon as the stop has begun.
        """
        if is_in_handler_of(self._application):
            self._begin_stop()
            return
        await self._application.leave()
        if not self._is_lent:
            await self._stop()

    def _begin_stop(self) -> None:
        def begin() -> None:
            self._stopper = self._stopper or start_task(self._stop())

        if not self._is_lent:
            call_in_loop(self._loop, begin)

    async def _stop(self) -> None:
        if self._process_id != os.getpid():
            return
        if self._loop is not None and runs_in_other_thread(self._loop):
            await await_in_loop(self._loop, self._stop())
            return
        if self._stopper is not None and self._stopper is not asyncio.current_task():
            await asyncio.wait([self._stopper])
            return
        runners = self._runners
        self._runners = self._application.on_added = None
        self._stopping.set()
        try:
            if runners is not None:
                await runners.stop(self._grace_time)
        finally:
            links = self._links
            self._links = self._loop = self._stopper = None
            if links is not None:
                queues, caller = links
                await queues._call(caller.close())
                await queues.close()

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *error: object) -> None:
        await self.stop()

    async def serve(self) -> None:
        """Like `Broker.serve`: run the handlers until cancelled or asked to stop, or until SIGTERM."""
        await self._application.enter()
        with stop_on_signals(self.request_stop, raise_again=True):
            if self._loop is None:
                await self.start()
            try:
                await self._stopping.wait()
            finally:
                await self.stop()

    def request_stop(self) -> None:
        """Make `serve` or `run` stop and return. Safe to call from any thread."""
        call_in_loop(self._loop, self._stopping.set)

    def run(self) -> None:
        """Run the handlers in a new event loop until Ctrl-C, SIGTERM or `request_stop`."""
        if running_loop() is not None:
            raise BrokerError("run() would block the running event loop; use `await broker.serve()` here")

        async def serve_until_signal() -> None:
            with stop_on_signals(self.request_stop, raise_again=False):
                await self.serve()

        with suppress(KeyboardInterrupt):
            asyncio.run(serve_until_signal())

    # ---- calls

    async def _call(self, work: Callable[[Caller], Coroutine[Any, Any, T]]) -> T:
        queues, caller = self._link()
        return await queues._call(work(caller))

    async def publish(
        self,
        /,
        topic_name: str,
        payload: Payload = b"",
        *,
        json: Any = ...,
        qos: int = 1,
        retain: bool = False,
        properties: Properties | None = None,
        **_unknown: Never,
    ) -> int:
        """Like `Broker.publish`, with the permissions of this login. Also raise ConnectionError.

        The call waits for the broker's acknowledgement. A message whose connection is lost is sent again,
        so it may arrive twice. With `qos=0` the broker does not answer, so the result is 0 even if it denies
        the topic or has no subscriber.
        """
        if _unknown:
            refuse_arguments(self.publish, _unknown)
        message = build_message(topic_name, payload, qos, retain, properties, json)
        message = mark_hop(message, self._application)
        check_topic_name(topic_name)
        return await self._call(lambda caller: caller.publish_message(message))

    @advise_arguments
    def publish_blocking(
        self,
        topic_name: str,
        payload: Payload = b"",
        *,
        json: Any = ...,
        qos: int = 1,
        retain: bool = False,
        properties: Properties | None = None,
    ) -> int:
        """Like `publish`, for a plain handler or any other thread. Raise BrokerError in a coroutine."""
        publish = self.publish(topic_name, payload, json=json, qos=qos, retain=retain, properties=properties)
        return block_on(self._link()[0]._loop(), publish)

    async def request(
        self,
        /,
        topic_name: str,
        payload: Payload = b"",
        *,
        json: Any = ...,
        timeout: float = DEFAULT_TIMEOUT_SECONDS,
        reply_topic: str | None = None,
        properties: Properties | None = None,
        **_unknown: Never,
    ) -> Message:
        """Like `Broker.request`. Raise ConnectionError if the broker is away when the time is up."""
        if _unknown:
            refuse_arguments(self.request, _unknown)
        message = build_message(topic_name, payload, 1, False, properties, json)
        check_topic_name(topic_name)
        with step_aside():
            return await self._call(lambda caller: caller.request(message, timeout, reply_topic))

    @advise_arguments
    def subscribe(
        self, topic_filter: str, *, qos: int = 2, retained: bool = True, maximum: int = DEFAULT_MAXIMUM
    ) -> LocalSubscription:
        """Like `Broker.subscribe`, on a connection of its own, and at QoS 1 at most.

        `async with` waits for the broker's answer. It and the iteration raise MqttError or ConnectionError.
        Messages are missed while the connection is lost, or while *maximum* are unread.
        """
        check_subscription(topic_filter, qos, maximum)
        queues, caller = self._link()
        subscription = RemoteSubscription(queues._loop(), make_request(topic_filter, qos, retained), maximum)
        queues._loop().call_soon_threadsafe(caller.start_subscription, subscription)
        return subscription

    async def get_retained(self, topic_name: str) -> Message | None:
        """Like `Broker.get_retained`."""
        check_text("topic_name", topic_name)
        check_topic_name(topic_name)
        warn_of_placeholder(topic_name)
        return await self._call(lambda caller: caller.get_retained(topic_name))
