"""Broker: the composition root."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
import threading
import time
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import chain
from types import MappingProxyType, TracebackType
from typing import Any

from broker import system
from broker.assembly import build_core, open_store, transport_options
from broker.config import VERSION, Config
from broker.errors import (
    BrokerError,
    MqttError,
    ProtocolError,
    ReasonCode,
    ServerShuttingDown,
)
from broker.gateway.arguments import check_callable, check_text, make_config, make_hooks, wrong_type
from broker.gateway.local import LocalSubscription
from broker.hook.base import Hold, HookBase, Notes
from broker.hook.cancellation import cancel_task
from broker.mqtt.client import Client
from broker.mqtt.handlers.deadlines import check_deadlines
from broker.mqtt.handlers.publish import check_store_available, set_expiry
from broker.mqtt.server import MqttServer
from broker.mqtt.session_lifecycle import (
    detach_restored_sessions,
    due_session_tasks,
    end_session,
    maybe_await,
)
from broker.packet.message import Message, as_message, travelling
from broker.packet.packets import NO_PROPERTIES, Properties
from broker.packet.properties import Place, property_block
from broker.session.admission import check_room, needs_check
from broker.stats import Stats, sys_values
from broker.store.notes import ScopedNotes
from broker.threads import (
    await_in_loop,
    block_on_loop,
    call_in_loop,
    running_loop,
    runs_in_other_thread,
    wait_despite_cancellation,
)
from broker.topic.match import match
from broker.topic.name import check_topic_filter, check_topic_name, split_share
from broker.topic.subscription import Subscription
from broker.transport.base import Listener
from broker.transport.listen import listen

log = logging.getLogger("broker")

STOOD_STILL = 0.5  # seconds late, after which the process must have been stopped for a while


class StartInterrupted(BrokerError):
    """A stop was requested, and the start in progress did not finish within the grace time."""


class Broker:
    """An MQTT 3.1.1 and 5.0 broker inside this program.

    Use `Broker().run()` in a script, and `async with Broker()` or `await Broker().serve()` in a coroutine.
    The broker runs in the event loop that started it, and calls from other threads are forwarded there.
    Several brokers can share a loop.

    *config* is a Config or the path of a TOML file. *listen* and *store* override its addresses and its
    store file. Tests can replace *clock* (monotonic seconds) and *wall* (seconds since 1970).
    """

    def __init__(
        self,
        config: Config | str | os.PathLike[str] | None = None,
        *,
        hooks: Sequence[HookBase] | HookBase = (),
        listen: str | Sequence[str] | None = None,
        store: str | os.PathLike[str] | None = None,
        clock: Callable[[], float] = time.monotonic,
        wall: Callable[[], float] = time.time,
    ) -> None:
        for name, function in (("clock", clock), ("wall", wall)):
            check_callable(name, function)
        config = make_config(config, listen, store)
        self.config = config
        self._core = build_core(
            config, make_hooks(hooks, config), clock, self._count_drop, self._sys_messages
        )
        self._listeners: list[Listener] = []
        self._mqtt_server = MqttServer(self._core)
        self._housekeeping: asyncio.Task[None] | None = None
        self._background: set[asyncio.Task[None]] = set()  # wills and ends of sessions that wait for hooks
        self._loop: asyncio.AbstractEventLoop | None = None  # set from start until stopped
        self._start_deadline: asyncio.Timeout | None = None  # set while a start can be interrupted
        self._starting: asyncio.Future[None] | None = None  # done when start() has returned or raised
        self._stop_requested = False  # for a run() whose thread has not got as far as start()
        self._stopping: asyncio.Event | None = None
        self._stop: asyncio.Task[None] | None = None  # one for all who want it
        self._locals: set[LocalSubscription] = set()
        self._local_ids = 0
        self._sys_at = clock()
        self._wall = wall

    # ---- life

    @property
    def addresses(self) -> list[str]:
        """Where it listens, as URLs with the bound host and port; empty before `start`."""
        return [listener.url for listener in self._listeners]

    @property
    def listeners(self) -> Sequence[Listener]:
        """The listeners, started."""
        return tuple(self._listeners)

    async def start(self) -> None:
        """Open the store, initialise the hooks, bind every address and accept clients.

        Raises OSError, ConfigError, StoreError. After an error nothing is left open.
        """
        if self._stop is not None and self._loop is running_loop():
            await asyncio.wait([self._stop])
        if self._loop is not None:
            raise BrokerError("the broker is started already")
        self._mqtt_server.start_accepting()
        self._stop = None
        self._stopping = asyncio.Event()
        self._loop = asyncio.get_running_loop()
        self._starting = self._loop.create_future()
        deadline = self._start_deadline = asyncio.timeout(None)
        try:
            async with deadline:
                await self._open()
        except BaseException as error:
            self._loop = None
            if isinstance(error, TimeoutError) and deadline.expired():
                raise StartInterrupted("the broker was stopped before it had finished starting") from None
            raise
        finally:
            self._start_deadline = None
            self._starting.set_result(None)

    async def _open(self) -> None:
        self._core.stats.started_at = self._core.clock()
        try:
            left = await open_store(self._core, self._wall)
            await self._core.hooks.init(self)
        except BaseException:
            self._mqtt_server.accepting = False
            await wait_despite_cancellation(asyncio.create_task(self._core.journal.stop()))
            raise
        try:
            await detach_restored_sessions(self._core, left)
            await self._bind()
        except BaseException:
            await wait_despite_cancellation(asyncio.create_task(self._abandon()))
            raise
        if self.config.capacity.sweep_interval:
            self._housekeeping = asyncio.create_task(self._keep_house())

    async def _bind(self) -> None:
        options = replace(transport_options(self.config), turn=self._mqtt_server.loop_iteration)
        for url in self.config.listen:
            listener = listen(url, options, self._mqtt_server.accept)
            await listener.start()
            self._listeners.append(listener)

    async def _abandon(self) -> None:
        self._mqtt_server.accepting = False
        for listener in self._listeners:
            await listener.stop()
        self._listeners.clear()
        await self._drain()  # who came in through the first ones meanwhile
        await self._core.hooks.stop()
        await self._core.journal.stop()

    def run(self) -> None:
        """Serve in a new event loop until Ctrl-C, SIGTERM or `request_stop`, then stop and return.

        Signals are handled only in the main thread, and only those that the program does not handle itself.
        """
        if running_loop() is not None:
            raise BrokerError("run() would block the running event loop; use `await broker.serve()` here")
        try:
            with contextlib.suppress(KeyboardInterrupt):  # asyncio.run has cancelled serve() by then
                asyncio.run(self._serve_until_signal())
        finally:
            self._stop_requested = False

    async def _serve_until_signal(self) -> None:
        def stop_if_requested() -> None:
            if self._stop_requested:
                self.request_stop()

        asyncio.get_running_loop().call_soon(stop_if_requested)
        with contextlib.ExitStack() as handlers:
            if threading.current_thread() is threading.main_thread():
                for number in system.stop_signals():
                    if signal.getsignal(number) is signal.SIG_DFL:
                        system.add_signal_handler(number, lambda _: self.request_stop())
                        handlers.callback(system.remove_signal_handler, number)
            await self.serve()

    async def serve(self) -> None:
        """Start if necessary, serve until cancelled or asked to stop, then stop."""
        if loop := self._other_loop():
            await await_in_loop(loop, self.serve())
            return
        if not self._mqtt_server.accepting:
            try:
                await self.start()
            except StartInterrupted:
                return
        assert self._stopping is not None
        try:
            await self._stopping.wait()
        finally:
            try:
                await self.stop()
            finally:
                if self._stop is not None:  # however often it is cancelled, serve() ends with no lock held
                    await wait_despite_cancellation(self._stop)

    def request_stop(self) -> None:
        """Make `serve` or `run` stop and return. Safe to call from any thread and from a signal handler."""
        self._stop_requested = True
        # Deferring the call lets it reach a serve() task that was created but has not begun.
        if loop := self._loop or running_loop():
            with contextlib.suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(self._notify_stop)

    def _notify_stop(self) -> None:
        """Wake `serve`, and limit a start in progress to the grace time."""
        if self._stopping is None or self._loop is not asyncio.get_running_loop():
            return
        self._stopping.set()
        deadline, self._start_deadline = self._start_deadline, None
        if deadline is not None:
            deadline.reschedule(asyncio.get_running_loop().time() + self.config.capacity.grace_time)

    async def stop(self) -> None:
        """Stop accepting, send queued messages for up to `capacity.grace_time`, and close everything.

        MQTT 5.0 clients get DISCONNECT 0x8B. Wills of sessions that end with their connection are published.
        Do nothing if the broker is not running. Cancelling this call skips only the grace time.
        """
        if self._loop is None:
            await asyncio.sleep(0)  # let a serve() task that was just created begin
        if loop := self._other_loop():
            try:
                await await_in_loop(loop, self.stop())
            except BrokerError:
                if self._loop is not None:  # otherwise the loop ended because the broker had stopped
                    raise
            return
        self._notify_stop()
        if self._starting is not None and not self._starting.done():
            await asyncio.wait([self._starting])
        if self._loop is None:
            return
        if self._stop is None:
            self._stop = asyncio.create_task(self._stop_in_order())
        stop = self._stop
        try:
            await asyncio.shield(stop)
        except asyncio.CancelledError:
            self._mqtt_server.abort_all("no time left")
            await asyncio.wait([stop])
            if stop.cancelled() and self._stop is stop and self._loop is not None:
                self._stop = None  # a closing loop cancelled the task before its first step
                await self.stop()
            raise

    async def _stop_in_order(self) -> None:
        # Every step runs even if one fails or a closing loop cancels this task. The last is listed first.
        async with contextlib.AsyncExitStack() as steps:
            steps.callback(self._mark_stopped)
            steps.push_async_callback(self._core.journal.stop)
            steps.push_async_callback(self._core.hooks.stop)
            steps.callback(self._listeners.clear)
            steps.callback(self._close_locals)
            steps.callback(self._core.flow.release_all)
            await self._stop_serving()

    async def _stop_serving(self) -> None:
        self._mqtt_server.accepting = False
        for listener in self._listeners:
            await listener.stop()
        if self._housekeeping is not None:
            self._housekeeping.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await self._housekeeping
        await self._core.journal.drain(self.config.capacity.grace_time)
        await self._drain()
        late = tuple(self._background)  # begun meanwhile by the program
        for task in late:
            cancel_task(task)
        await asyncio.gather(*late, return_exceptions=True)

    def _close_locals(self) -> None:
        for local in tuple(self._locals):
            local.close()

    def _mark_stopped(self) -> None:
        self._loop = None
        self._stop_requested = False
        log.info("stopped")

    def _other_loop(self) -> asyncio.AbstractEventLoop | None:
        """Return the broker's loop if the calling coroutine has to be forwarded to it."""
        loop = self._loop
        if loop is None or loop is running_loop():
            return None
        if loop.is_closed() and self._core.journal.store is None:
            return None  # state in memory stays usable without its loop
        return loop

    async def _drain(self) -> None:
        """End every connection; those that are not gone after the grace time are dropped."""
        goodbyes = {asyncio.create_task(self._let_go(client)) for client in self._mqtt_server}
        ends = asyncio.get_running_loop().time() + self.config.capacity.grace_time
        waiting = {*goodbyes, *self._background}
        try:
            await _until(waiting, ends)
            waiting |= self._mqtt_server.tasks()
            await _until(waiting, ends)
            waiting |= self._core.leaving
            await _until(waiting, ends)
        finally:
            for task in waiting - self._mqtt_server.tasks():
                cancel_task(task)
            self._mqtt_server.abort_all("the grace time is over")
        await asyncio.gather(*waiting, *self._mqtt_server.tasks(), return_exceptions=True)

    async def _let_go(self, client: Client) -> None:
        """Say goodbye, to one whose socket is slow after it has taken what is queued."""
        await client.wait_drained()
        client.end(ServerShuttingDown("the broker is shutting down"), flush=True)
        await client.wait_closed()

    async def __aenter__(self) -> Broker:
        await self.start()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.stop()

    # ---- deadlines

    async def _keep_house(self) -> None:
        loop, interval = asyncio.get_running_loop(), self.config.capacity.sweep_interval
        while True:
            asleep = loop.time()
            await asyncio.sleep(interval)
            if loop.time() - asleep > interval + STOOD_STILL:
                await asyncio.sleep(0)  # we were not running: read first what came meanwhile [B08]
                await asyncio.sleep(0)
            try:
                self._begin_sweep()
            except Exception:
                log.exception("unexpected error while looking at deadlines")

    async def sweep(self) -> None:
        """Look at every deadline now: Keep Alive, time-outs, wills, sessions, retained messages, `$SYS`.

        Runs by itself every `capacity.sweep_interval` seconds, unless that is 0. Returns when the wills and
        the ends of sessions that were due are done, which may wait for hooks.
        """
        if loop := self._other_loop():
            await await_in_loop(loop, self.sweep())
            return
        await asyncio.gather(*self._begin_sweep())

    def _begin_sweep(self) -> list[asyncio.Task[None]]:
        """As `sweep`, without waiting: each will and each end that is due goes on by itself."""
        core, now = self._core, self._core.clock()
        for client in self._mqtt_server:
            check_deadlines(client, self.config.limits, now)
            session = client.session
            if session is not None and session.disconnect_slow and session.client is client:
                session.disconnect_slow = False
                client.end(MqttError("the session's queue is full", ReasonCode.QUOTA_EXCEEDED))
        begun = [self._go_on(work) for work in due_session_tasks(core, now)]
        core.retained.clean_expired(now)
        core.sessions.drop_expired_messages(now)
        core.journal.record_clock_jump()
        interval = self.config.capacity.sys_interval
        if interval and now - self._sys_at >= interval:
            self._sys_at = now
            self._publish_sys()
        return begun

    def _go_on(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work)
        self._background.add(task)
        task.add_done_callback(self._went_on)
        return task

    def _went_on(self, task: asyncio.Task[None]) -> None:
        self._background.discard(task)
        if not task.cancelled() and task.exception() is not None:
            log.error("unexpected error in a will or the end of a session", exc_info=task.exception())

    # ---- the embedded interface

    async def publish(
        self,
        topic_name: str,
        payload: bytes | str = b"",
        *,
        qos: int = 0,
        retain: bool = False,
        properties: Properties | None = None,
    ) -> int:
        """Publish as the program itself: no hook is asked for permission, and `$` topics are allowed.

        When it returns, the message is in every session that matches, with QoS 1 and 2 as durably as the
        store promises. Gives the Reason Code that a client would get: 0x00, or 0x10 when no subscription
        matched. Raises TopicNameInvalid, ProtocolError for a property or QoS that cannot be, QuotaExceeded
        when it cannot be retained, StoreUnavailable when it cannot be stored, BrokerError while the store
        is not open, which it is from `start` to `stop`.
        """
        if loop := self._other_loop():
            call = self.publish(topic_name, payload, qos=qos, retain=retain, properties=properties)
            return await await_in_loop(loop, call)
        check_text("topic_name", topic_name)
        self._mqtt_server.flush_pending()
        check_topic_name(topic_name)
        message = self._local_message(topic_name, payload, qos, retain, properties)
        journal = self._core.journal
        journal.check_open()
        if qos and journal.failure is not None:
            check_store_available(self._core, message)
        context = self._core.sessions.context
        if qos and needs_check(context, message):
            check_room(context, self._core.tree.match(topic_name), message, None)
        held = None
        if self._core.hooks.has_on_taken:
            held = self._core.hooks.on_taken(None, message, False, "program")
        changes = journal.change_count
        matched = await self._core.router.publish(message)
        delay = self._core.flow.delay_program() if self._core.flow.overflowed else None
        if qos:
            await journal.wait_committed(journal.require_commit(changes, topic_name), message)
        await _released(held, qos)
        if delay is not None:
            await delay
        return ReasonCode.SUCCESS if matched else ReasonCode.NO_MATCHING_SUBSCRIBERS

    def _local_message(
        self, topic_name: str, payload: bytes | str, qos: int, retain: bool, properties: Properties | None
    ) -> Message:
        if qos not in (0, 1, 2):
            raise ProtocolError(f"qos is 0, 1 or 2, not {qos!r}")
        if properties and not hasattr(properties, "items"):
            raise wrong_type("properties", 'a mapping such as {"content_type": "text/plain"}', properties)
        found = travelling(properties or NO_PROPERTIES)
        try:
            property_block(found, Place.PUBLISH)
        except (ValueError, TypeError, AttributeError, KeyError) as error:
            raise ProtocolError(f"properties that no PUBLISH can carry: {error}") from error
        if not isinstance(payload, str | bytes | bytearray | memoryview):
            raise TypeError(f"payload is bytes or str, not {type(payload).__name__}")
        data = payload.encode() if isinstance(payload, str) else bytes(payload)
        message = Message(topic_name, data, qos, retain, found)
        set_expiry(message, self.config.limits.message_expiry_interval, self._core.clock())
        return message

    def subscribe(
        self, topic_filter: str, *, qos: int = 2, retained: bool = True, maximum: int = 10_000
    ) -> LocalSubscription:
        """Messages of *topic_filter* as an async iterator; it is live when this returns.

        Starts with the retained messages of the built-in store unless *retained* is False. `$share/`
        filters take part in their group. At most *maximum* messages wait. Raises TopicFilterInvalid.
        """
        if (loop := self._loop) and runs_in_other_thread(loop):
            call = partial(self.subscribe, topic_filter, qos=qos, retained=retained, maximum=maximum)
            return block_on_loop(loop, call)
        check_text("topic_filter", topic_filter)
        if qos not in (0, 1, 2):
            raise ProtocolError(f"qos must be 0, 1 or 2, got {qos!r}")
        if not isinstance(maximum, int | float):
            raise wrong_type("maximum", "a number of messages", maximum)
        self._mqtt_server.flush_pending()
        check_topic_filter(topic_filter)
        self._local_ids += 1
        share_name, bare = split_share(topic_filter)
        local = LocalSubscription(
            f"$local/{self._local_ids}",
            maximum,
            self._core.budget,
            self._core.dropped,
            lambda subscriber: self._unsubscribe_local(subscriber, topic_filter),
            lambda: self._loop,
        )
        subscription = Subscription(topic_filter, qos, retain_as_published=True, share_name=share_name)
        self._core.tree.subscribe(local, subscription)
        self._locals.add(local)
        if retained and not share_name:
            found = self._core.retained.find_in_chunks(bare, self._core.clock())
            for message in chain(self._sys_messages(bare), *found):
                local.deliver(as_message(message), subscription)
        return local

    def _unsubscribe_local(self, subscriber: LocalSubscription, topic_filter: str) -> None:
        self._mqtt_server.flush_pending()
        self._core.tree.unsubscribe(subscriber, topic_filter)
        self._locals.discard(subscriber)

    def notes(self, owner: str) -> Notes:
        """The small table of *owner*, a hook say: see Notes. Raises BrokerError before the store is open."""
        self._core.journal.check_open()
        return ScopedNotes(self._core.notes, owner)

    @property
    def clients(self) -> Mapping[str, Client]:
        """The connected clients by ClientID, live and read-only."""
        call_in_loop(self._loop, self._mqtt_server.flush_pending)
        return MappingProxyType(self._core.clients)

    @property
    def stats(self) -> Stats:
        """The counters."""
        call_in_loop(self._loop, self._mqtt_server.flush_pending)
        return self._core.stats

    async def disconnect(
        self,
        client_id: str,
        reason: int = ReasonCode.ADMINISTRATIVE_ACTION,
        *,
        server_reference: str | None = None,
    ) -> bool:
        """Close the connection of *client_id*, saying *reason* to a 5.0 client; False if it has none.

        With 0x9C and 0x9D, *server_reference* says where to go: `host[:port]`, several with spaces.
        """
        if loop := self._other_loop():
            call = self.disconnect(client_id, reason, server_reference=server_reference)
            return await await_in_loop(loop, call)
        if not isinstance(reason, int):
            raise wrong_type("reason", "a ReasonCode", reason)
        self._mqtt_server.flush_pending()
        client = self._core.clients.get(client_id)
        if client is None:
            return False
        text = "disconnected by the broker's program"
        client.end(MqttError(text, reason, server_reference=server_reference))
        task = self._mqtt_server.task_for(client)
        if task is not None and asyncio.current_task() not in (task, client.optional.connect_hooks_task):
            await asyncio.wait([task], timeout=self.config.capacity.grace_time)
        return True

    def ask_again(self, client_id: str | None = None) -> None:
        """Rules have changed: where *client_id*, or everybody, may publish is asked of the hooks anew.

        What `may_publish` has allowed is forgotten; without such a hook this does nothing.
        """
        if (loop := self._loop) and runs_in_other_thread(loop):
            block_on_loop(loop, partial(self.ask_again, client_id))
            return
        self._mqtt_server.flush_pending()
        permissions = self._core.hooks.permissions
        if permissions is None:
            return
        if client_id is None:
            permissions.invalidate_all()
        elif client_id in self._core.clients:
            permissions.invalidate(self._core.clients[client_id].info)

    async def delete_session(self, client_id: str) -> bool:
        """End the session of *client_id*, closing its connection first; False if there is none.

        A pending will is published, shared messages go to other members.
        """
        if loop := self._other_loop():
            return await await_in_loop(loop, self.delete_session(client_id))
        self._core.journal.check_open()
        session = self._core.sessions.get(client_id)
        if session is None:
            return False
        await self.disconnect(client_id)
        async with self._core.turns.lock(client_id):
            if not session.connected:
                await maybe_await(end_session(self._core, session))
        return True

    # ---- $SYS

    def _gauges(self) -> dict[str, int | str]:
        core = self._core
        return {
            "version": f"pybroker {VERSION}",
            "clients/connected": len(core.clients),
            "clients/disconnected": len(core.sessions) - len(core.clients),
            "clients/total": len(core.sessions),
            "subscriptions/count": core.tree.count,
            "retained messages/count": len(core.retained),
            "store/messages/bytes": core.budget.used,
            **core.journal.gauges(),
            **core.hooks.sys_values(),
        }

    def _sys_messages(self, topic_filter: str) -> Iterator[Message]:
        values = sys_values(self._core.stats, self._gauges(), self._core.clock())
        return (Message(name, value.encode()) for name, value in values.items() if match(topic_filter, name))

    def _publish_sys(self) -> None:
        """Live values to whoever subscribes; not retained, since a new subscriber gets them anyway."""
        for message in self._sys_messages("$SYS/#"):
            if self._core.hooks.has_on_taken:
                self._core.hooks.notify_taken(None, message, "sys")
            if self._core.router.has_subscribers(message.topic_name):
                self._core.router.route(message)

    # ---- drops

    def _count_drop(self, client_id: str, message: Message | None, reason: str) -> None:
        core = self._core
        core.stats.drop(reason)
        client = core.clients.get(client_id)
        if client is not None:
            client.count_drop(reason)
        core.hooks.on_dropped(client_id, message, reason)


async def _released(held: Hold | None, qos: int) -> None:
    """Wait for what hooks hold of a message of the program; others wait for it, too."""
    if held is not None and held.acknowledgement is not None and qos:
        await asyncio.shield(held.acknowledgement)
    if held is not None and held.reading is not None:
        await asyncio.shield(held.reading)


async def _until(tasks: set[asyncio.Task[Any]], ends: float) -> None:
    """Wait for *tasks*, but not after *ends* on the clock of the loop."""
    if tasks:
        await asyncio.wait(tasks, timeout=max(0.0, ends - asyncio.get_running_loop().time()))
