"""Operates a Broker for a test. This runs in the broker's thread, and uses its internals."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack, ExitStack
from functools import partial
from typing import Any

from broker.app.runner import Runner
from broker.app.service import HandlerService
from broker.broker import Broker
from broker.config import Config
from broker.core.source import PROGRAM, Sender
from broker.errors import BrokerError, MqttError, ServerShuttingDown, StreamEnded
from broker.hook.base import ClientInfo, HookBase
from broker.mqtt.client import Client
from broker.mqtt.handlers.deadlines import keep_alive_deadline
from broker.packet.message import Message
from broker.runtime.futures import start_task
from broker.runtime.threads import await_in_loop, wait_despite_cancellation
from broker.runtime.timing import monotonic, sleep
from broker.testing.applications import Loop, make_loan
from broker.testing.calls import Unmet
from broker.testing.faults import Fault, FaultInjector
from broker.testing.history import MAX_SHOWN_LINES, History, shorten
from broker.testing.settings import choose_ports
from broker.topic.match import match
from broker.topic.name import has_wildcard, split_share

CLOCK_START = 1_000_000.0  # a whole number, because the broker rounds the time of a client's last packet up
SETTLE_TIMEOUT_SECONDS = 1.0  # reached only if a hook keeps waiting or a client keeps sending
MAX_HANDLER_SECONDS = 5.0  # for which a step of the clock waits while handlers keep getting messages
COLLECT_SECONDS = 0.2  # a test that waits for its handlers cuts a longer `batch_wait` short
SETTLE_POLL_SECONDS = 0.001
ITERATIONS_TO_READ = 3  # for the loop to poll its sockets, read them and start the handlers
APP_NOT_STARTED = Fault(lambda: None)  # the outage outside the application's `async with broker`
APP_NOT_STARTED_TEXT = "the test broker is offline outside `async with broker` (start_hooks_with_app=True)"


class Driver:
    """Owns the Broker, its clock and the faults, from one `MqttBroker.start` to the next `stop`."""

    broker: Broker

    def __init__(
        self, config: Config, hooks: Sequence[HookBase], real_time: bool, app: object, starts_with_app: bool
    ) -> None:
        self._loan = make_loan(app, starts_with_app=starts_with_app)
        self._starts_with_app = starts_with_app
        self._loan.check_settings(config)
        self.note_test_loop = self._loan.note_test_loop
        self.hook_loop = self._loan.hook_loop
        self._moving = asyncio.Lock()
        self.config = config
        self.history = History(config)
        self.injector = FaultInjector()
        self._hooks = [*hooks, self.history, self.injector]
        self.has_own_hooks = bool(hooks or config.hooks) or app is not None
        self._real_time = real_time
        self._advanced = 0.0
        self._started_at = monotonic()
        self._started_at_wall = time.time()
        self._cleanup = AsyncExitStack()
        self._outages: set[Fault] = {APP_NOT_STARTED} if starts_with_app else set()

    # ---- starting and stopping

    async def open(self) -> None:
        asyncio.get_running_loop().set_exception_handler(self._on_loop_error)
        async with AsyncExitStack() as cleanup:
            self._loan.take(partial(self._request_move, asyncio.get_running_loop()))
            cleanup.callback(self._loan.give_back)
            self.config = await choose_ports(self.config, cleanup.enter_context(ExitStack()))
            self._create_broker()
            cleanup.push_async_callback(self._stop_broker)
            if not self._starts_with_app:
                await self.broker._lifecycle.start_now()
                await self._loan.start_handlers(self.broker.addresses[0], self.history.record_hook_error)
            cleanup.push_async_callback(self._loan.stop_handlers)
            self._cleanup = cleanup.pop_all()

    async def close(self) -> None:
        await self._cleanup.aclose()

    async def _request_move(self, kit_loop: asyncio.AbstractEventLoop, loop: Loop) -> None:
        """Called in the application's loop. A cancellation must not leave its hooks stopped."""
        if loop is not kit_loop:
            move = start_task(await_in_loop(kit_loop, self._move(loop, threading.current_thread())))
            await wait_despite_cancellation(move)
            move.result()

    async def _move(self, loop: Loop, thread: threading.Thread) -> None:
        """Let calls finish in the old loop, and begin no other until the hooks are ready in the new one."""
        async with self._moving:
            await self.wait_for_handlers(MAX_HANDLER_SECONDS)
            if self._starts_with_app:
                await self._follow_app(loop, thread)
                return
            for runner in self._runners().values():
                runner.pause()
            try:
                await self._loan.move(loop, thread)
            finally:
                for runner in self._runners().values():
                    runner.resume()

    async def _follow_app(self, loop: Loop, thread: threading.Thread) -> None:
        """Start the broker as the application enters its block, or without a *loop* stop the broker."""
        self._outages.add(APP_NOT_STARTED)
        await self._stop_broker()
        await self._loan.move(loop, thread)
        if loop is not None:
            try:
                await self.end_fault(APP_NOT_STARTED)
            except BaseException:
                await self._follow_app(None, thread)
                raise

    def _create_broker(self) -> None:
        self.broker = self._loan.create_broker(self.config, self._hooks, self._monotonic, self.wall)
        self.injector.install(self.broker._mqtt_server._context)
        core = self.broker._core
        self.history.refused_connections = core.stats.refusals
        core.hooks.caller.failure_observers.append(self.history.record_hook_error)
        core.publishing.drop_reporter.refusal_observers.append(self.history.record_refusal)
        self.broker._mqtt_server.failure_observers.append(self._record_outcome)

    def _on_loop_error(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        self._record_outcome(context.get("exception"))
        loop.default_exception_handler(context)

    def _record_outcome(self, error: BaseException | None) -> None:
        """Record the error of `pytest.fail`, which is no Exception and so escapes from a hook's caller."""
        is_recorded = any(error is each for _, each in self.history.hook_errors)
        if not (isinstance(error, Exception | asyncio.CancelledError | None) or is_recorded):
            self.history.record_hook_error("a hook", error)

    async def _stop_broker(self) -> None:
        """Cut the connections first: a graceful stop would wait for clients that do not read."""
        server = self.broker._mqtt_server
        await self._read_sockets()
        server.accepting = False
        for client in server:
            _abort(client, ServerShuttingDown("the broker was stopped by the test"))
        self.injector.release_all()
        self.broker._service(HandlerService).waits_for_retries = False
        await self.broker._lifecycle.stop_now()

    async def _start_again(self, keep_state: bool) -> None:
        journal = self.broker._core.journal
        if (journal.has_store and journal.started) or not keep_state:
            self._create_broker()
        await self.broker._lifecycle.start_now()
        self.history.note("the broker started" if self._starts_with_app else "the broker restarted")
        await self.broker.sweep()

    def _check_online(self) -> None:
        if APP_NOT_STARTED in self._outages:
            raise BrokerError(APP_NOT_STARTED_TEXT)
        if self._outages:
            raise BrokerError("the test broker is offline; end the offline() fault first")

    # ---- faults

    async def restart(self, keep_state: bool) -> None:
        self._check_online()
        if self.broker._core.journal.has_store and not keep_state:
            raise ValueError("keep_state=False cannot be used with store.path, which keeps the state")
        await self._stop_broker()
        await self._start_again(keep_state)

    async def go_offline(self, fault: Fault) -> None:
        self._outages.add(fault)
        self.history.note("the broker went offline")
        await self._stop_broker()

    async def refuse(self, fault: Fault, client_id: str | None, reason: int) -> None:
        self.injector.refusals[fault] = (client_id, reason)

    async def withhold(self, fault: Fault, client_id: str | None) -> None:
        self.injector.withholding[fault] = client_id
        self.history.note("the test began to withhold acknowledgements")

    async def end_fault(self, fault: Fault) -> None:
        self.injector.remove(fault)
        if fault in self._outages:
            self._outages.remove(fault)
            if not self._outages:
                await self._start_again(keep_state=True)

    async def begin_test(self) -> None:
        for fault in [
            *self.injector.refusals,
            *self.injector.withholding,
            *self._outages - {APP_NOT_STARTED},
        ]:
            await self.end_fault(fault)
        await self.clear()

    async def drop(self, client_id: str | None, reason: int | None) -> None:
        await self.settle()
        clients = self._connected(client_id)
        if not clients:
            raise self.failure(f"Cannot drop the connection: no {describe_client(client_id)} is connected.")
        for client in clients:
            if reason is None:
                _abort(client, StreamEnded("dropped by the test"))
            else:
                client.end(MqttError("disconnected by the test", reason))
        await self.settle()

    # ---- the clock

    def elapsed(self) -> float:
        return self._advanced + (monotonic() - self._started_at if self._real_time else 0.0)

    def wall(self) -> float:
        return self._started_at_wall + self.elapsed()

    def _monotonic(self) -> float:
        return CLOCK_START + self.elapsed()

    async def advance(self, seconds: float, keep_connected: bool) -> None:
        """Stop at each deadline on the way, because one can start another, such as a will's delay."""
        await self.settle()
        await self._settle_handlers()
        self.history.note(f"the clock advanced by {seconds:g} s")
        target = self._advanced + seconds
        while not self._outages:
            now = self._monotonic()
            steps = [deadline - now for deadline in self._deadlines(keep_connected) if deadline > now]
            self._advanced = min(target, self._advanced + min(steps, default=seconds))
            if keep_connected:
                for client in self._connected(None):
                    if not client.handler_running:
                        client.record_activity()
            for runner in self._runners().values():
                runner.timers.fire_due()
            await self.broker.sweep()
            await self.settle()
            await self._settle_handlers()
            if self._advanced >= target:
                await self._check_handlers()
                return
        self._advanced = target

    def _deadlines(self, keep_connected: bool) -> list[float]:
        deadlines = [] if keep_connected else [keep_alive_deadline(each) for each in self._connected(None)]
        for session in self.broker._core.sessions:
            deadlines += [session.will_due, session.expires_at]
        for runner in self._runners().values():
            deadlines += runner.timers.deadlines()
        return deadlines

    # ---- handlers

    def _runners(self) -> dict[str, Runner]:
        return self._loan.runners(self.broker._service(HandlerService))

    def _busy_runners(self) -> list[Runner]:
        if self._outages:
            return []
        service = self.broker._service(HandlerService)
        return [each for log_name, each in self._runners().items() if not service.is_idle(each, log_name)]

    async def _check_handlers(self) -> None:
        for runner in self._runners().values():
            await runner.check()

    async def _settle_handlers(self) -> None:
        """Let calls end before the clock moves on, but wait only once for a call that hangs."""
        began = monotonic()
        while busy := self._busy_runners():
            latest = max(each.last_call_at if each.is_calling else began for each in busy)
            if monotonic() - min(latest, began + MAX_HANDLER_SECONDS) >= SETTLE_TIMEOUT_SECONDS:
                return
            await sleep(SETTLE_POLL_SECONDS)

    async def wait_for_handlers(self, seconds: float) -> list[str]:
        """Return the names of the handlers that are still busy after *seconds*."""
        began = monotonic()
        deadline = began + seconds
        while True:
            await self.settle()
            if not self._busy_runners():
                await self._check_handlers()
                await self.settle()  # for what a remote handler has published
            busy = self._busy_runners()
            if not busy or monotonic() >= deadline:
                return [each.handler.name for each in busy]
            if monotonic() - began >= COLLECT_SECONDS:
                for runner in busy:
                    runner.end_collecting()
            await sleep(SETTLE_POLL_SECONDS)

    # ---- messages and clients

    async def settle(self) -> None:
        """Handle the packets that have arrived, and finish with closed connections and their wills."""
        server = self.broker._mqtt_server
        loop = asyncio.get_running_loop()
        deadline = loop.time() + SETTLE_TIMEOUT_SECONDS
        await self._read_sockets()
        while loop.time() < deadline and (
            server.tasks() or server.departing or any(client.is_closing for client in server)
        ):
            await sleep(SETTLE_POLL_SECONDS)

    async def _read_sockets(self) -> None:
        for _ in range(ITERATIONS_TO_READ):
            await sleep(0)

    async def clear(self) -> None:
        await self.settle()
        self.history.clear()

    async def publish(self, message: Message, user_name: str | None) -> None:
        self._check_online()
        source = PROGRAM
        if message.client_id or user_name is not None:
            source = Sender("program", message.client_id, ClientInfo(message.client_id, user_name=user_name))
        self.history.test_topics.add(message.topic_name)
        self.history.from_test.add(id(message))
        try:
            receipt = await self.broker._core.publishing.publish(source, message)
        finally:
            self.history.from_test.remove(id(message))
        outcome = "" if receipt.matched else ", which had no subscriber"
        self.history.note(
            f"the test published {shorten(message.payload)} to {shorten(message.topic_name)}{outcome}"
        )

    async def get_retained(self, topic_name: str) -> Message | None:
        await self.settle()
        return await self.broker.get_retained(topic_name)

    def _connected(self, client_id: str | None) -> list[Client]:
        clients = self.broker.clients.values()
        return [each for each in clients if client_id in (None, each.client_id) and not each.is_closing]

    def find_client(self, client_id: str | None, topic: str | None = None) -> ClientInfo | None:
        """Return a connected client. With *topic*, it must have a subscription for that name or filter."""
        for client in self._connected(client_id):
            if topic is None or any(_covers(each, topic) for each in _filters(client)):
                return client.info
        return None

    def failure(self, *lines: str) -> Unmet:
        """Return an error with *lines*, followed by the history and the connected clients."""
        clients = [
            f"  {shorten(client.client_id)}, subscribed to {shorten(_filters(client))}"
            for client in self._connected(None)
        ]
        heading = f"Connected clients ({len(clients)}):" if clients else "No client is connected."
        if APP_NOT_STARTED in self._outages:
            heading = f"No client is connected: {APP_NOT_STARTED_TEXT}."
        return Unmet("\n".join([*lines, self.history.report(), heading, *clients[:MAX_SHOWN_LINES]]))


def describe_client(client_id: str | None) -> str:
    return "client" if client_id is None else f"client with the ID {shorten(client_id)}"


def _abort(client: Client, cause: MqttError) -> None:
    client.abort(cause)
    client.cancel()


def _filters(client: Client) -> list[str]:
    return [] if client.session is None else list(client.session.subscriptions)


def _covers(topic_filter: str, topic: str) -> bool:
    plain_filter = split_share(topic_filter)[1]
    return topic in (topic_filter, plain_filter) or (not has_wildcard(topic) and match(plain_filter, topic))
