"""The MQTT front end: owns each connection from its acceptance until it has been cleaned up."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any

from broker.core.rate_limits import limits_input
from broker.core.service import Problem, Service
from broker.core.slices import SlicedQueue, Step
from broker.errors import MqttError, QuotaExceeded, ServerShuttingDown
from broker.hook.cancellation import cancel_task, is_in_hook
from broker.hook.context import is_context_of
from broker.hook.eager import ResumedCoroutine
from broker.mqtt.client import Client, ClientContext, no_fast_lane
from broker.mqtt.client_state import Pause, Phase
from broker.mqtt.cut_off import ACKS_AND_PINGS
from broker.mqtt.falling_behind import GrowingQueues
from broker.mqtt.fastlane.lane import FastLane
from broker.mqtt.handlers.deadlines import check_deadlines, is_at_rest, keep_alive_deadline
from broker.mqtt.handlers.disconnect import serve_client
from broker.mqtt.handlers.dispatch import make_dispatcher
from broker.mqtt.handlers.publish import handle_publish, reject_unstored_publish
from broker.mqtt.input import handle_input
from broker.mqtt.last_replies import POLL_SECONDS, PUBLISH_ACKS, is_reply_waiting
from broker.mqtt.output import Flusher
from broker.mqtt.pacing import paced
from broker.mqtt.session_lifecycle import detach_restored_sessions, due_session_steps, finish_departure
from broker.mqtt.state import MqttState
from broker.mqtt.sweep_schedule import SweepSchedule
from broker.mqtt.window import describe_full_window, largest_window
from broker.packet.enums import Version
from broker.packet.packets import Disconnect, Packet, Pingreq, Puback, Pubcomp, Pubrec
from broker.packet.reader import Readers, TopicNames
from broker.runtime.diagnostics import LogLimiter, quote
from broker.runtime.futures import resolve, start_task
from broker.runtime.timing import sleep
from broker.session.session import Session
from broker.session.survey import BacklogSurvey
from broker.transport.base import Connection, Peer

if TYPE_CHECKING:
    from broker.mqtt.tracing import Tracer

log = logging.getLogger("broker")

# This many connections above the maximum are still read, so that a CONNACK can explain the refusal.
MAX_OVERFLOW_CONNECTIONS = 64
# A stopping broker still handles these, so that it neither repeats a delivery nor publishes a withdrawn will.
WHILE_STOPPING = frozenset({Puback, Pubrec, Pubcomp, Pingreq, Disconnect})


class MqttServer(Service):
    """Tracks the open connections. A client has a task only while its read loop is waiting."""

    def __init__(self, core: MqttState) -> None:
        self._core = core
        names = TopicNames(core.config.protocol.disallowed_code_points == "reject")
        fast_lane = FastLane(core, names, handle_publish)
        read = self._read_with_hooks if core.hooks.has_hooks else handle_input
        self._context = build_client_context(core, names, fast_lane, read, self._serve)
        self._precheck = fast_lane.precheck
        core.flush_pending.register(fast_lane.precheck.flush_pending)
        self._tasks: dict[Client, asyncio.Task[Any] | None] = {}
        self.departing = SlicedQueue(core.slicer, self._serve_departure)  # ended, but not yet cleaned up
        self._is_out_of_time = False  # a stop can no longer wait for slices
        self._context.hasten_cleanup = self.hasten_cleanup
        self._schedule = SweepSchedule()
        self._context.watch_client = self._schedule.watch
        core.sessions.context.watch_client = self._schedule.watch
        core.sessions.context.expect_reply = core.loop_iteration.expect_reply
        core.sessions.context.largest_window = partial(largest_window, core)
        core.flow.describe_full_window = partial(describe_full_window, core)
        core.publishing.drop_reporter.describe_full_window = core.flow.describe_full_window
        self._addresses = core.access.addresses
        self._refusal_log = LogLimiter(log, core.clock)
        self.backlogs = BacklogSurvey(core.sessions)
        self._growing_queues = GrowingQueues(core, self.backlogs)
        self.accepting = False
        self.failure_observers: list[Callable[[BaseException], None]] = []  # for errors that end a task
        self.interrupted_sessions: list[Session] = []  # connected at the last crash; detached by `start`
        self.loop_iteration = core.loop_iteration

    def __len__(self) -> int:
        return len(self._tasks)

    def __iter__(self) -> Iterator[Client]:
        """Iterate over a snapshot, so that the caller may close clients."""
        return iter(tuple(self._tasks))

    @cached_property
    def tracer(self) -> Tracer:
        from broker.mqtt.tracing import Tracer

        return Tracer(self._context, self._core.sinks)

    def start_accepting(self) -> None:
        """Accept clients. The Flusher is replaced, because the old one may belong to a closed event loop."""
        self.accepting = True
        self._is_out_of_time = False
        self._core.departures.clear()
        self._context.flusher = Flusher(self.loop_iteration)

    async def start(self) -> None:
        await self._core.publishing.distributor.resume()
        await detach_restored_sessions(self._core, self.interrupted_sessions)
        self.interrupted_sessions.clear()

    async def finish_input(self) -> None:
        """Give the input that waits for hooks or other nodes the grace time, before any service stops."""
        if not (self._core.hooks.has_async_hooks or self._core.config.cluster.enabled):
            return
        grace_time = self._core.config.capacity.grace_time
        busy = [client for client in self if client.read_state and client.phase is Phase.CONNECTED]
        # A hook that has called `stop` cannot finish before the stop does.
        waits = [client.finish_input(0 if self._is_hook_of(client) else grace_time) for client in busy]
        if pending := [each for each in waits if each is not None]:
            await asyncio.wait(pending, timeout=grace_time)
            for each in pending:
                resolve(each)  # a takeover may have set a later deadline
            _report_cut_off("the input", [client for client in busy if client.is_input_overdue])

    async def stop(self) -> None:
        """Take no more messages, acknowledge those taken, and close every connection.

        Connections that remain after `capacity.grace_time` are aborted.
        """
        core = self._core
        loop = asyncio.get_running_loop()
        deadline = loop.time() + core.config.capacity.grace_time
        core.router.begin_stop()
        begun = core.slicer.unfinished()
        try:
            with _ignoring_requests(self._context):
                await core.journal.drain(core.config.capacity.grace_time)
                clients = list(self)
                await _wait_until(deadline, {core.slicer.add(map(_begin_closing, clients))})
                for client in clients:
                    if not client.blocked:
                        _close(client)  # if the time is over, it is still told why
                closed = start_task(_wait_closed(clients))
                core.leaving.add(closed)
                closed.add_done_callback(core.leaving.discard)
                while pending := self._unfinished_work(begun):
                    await _wait_until(deadline, pending)
                    if loop.time() >= deadline:
                        break
        finally:
            core.router.finish_fan_outs()
            core.slicer.drop_jobs()
            others = (core.slicer.tasks | core.leaving) - self.tasks()
            for task in others:
                cancel_task(task)
            self.abort_all("the grace time is over")
            others |= core.hooks.caller.spare_task.retire()
        await asyncio.gather(*others, *self.tasks(), return_exceptions=True)
        core.router.pass_on_left_over()

    def _unfinished_work(self, begun: set[asyncio.Future[None]]) -> set[asyncio.Future[None]]:
        """Return what a stop waits for. Of the sweeps, that is only those which had *begun* before it."""
        fan_outs = {fan_out.done for fan_out in self._core.router.fan_outs.values()}
        work = begun | fan_outs | self.departing.unfinished() | self.tasks() | self._core.leaving
        return {each for each in work if not each.done()}

    def sweep(self, now: float) -> Iterator[Step]:
        for client in self._schedule.due(now):
            if client is not None:
                self._check_client(client, now)
            yield None
        self._core.hooks.caller.spare_task.retire()
        yield from due_session_steps(self._core, now)
        if self.backlogs.is_due(now):
            yield from self.backlogs.sweep(now)
            yield from self._growing_queues.sample(now)

    def problems(self) -> Iterator[Problem]:
        return self._growing_queues.problems()

    def _check_client(self, client: Client, now: float) -> None:
        check_deadlines(client, self._core.config.limits, now)
        if is_at_rest(client):
            self._schedule.unwatch(client)
            if client.options.keep_alive:
                self._schedule.park(client, keep_alive_deadline(client))
            return
        session = client.session
        if session is None or session.client is not client:
            return
        if session.backlog_bytes:
            self._core.flow.observe(session)
        if session.disconnect_slow:
            session.disconnect_slow = False
            client.end(QuotaExceeded("the session's queue is full"))

    def gauges(self) -> dict[str, int | str]:
        connected = len(self._core.clients)
        total = len(self._core.sessions)
        return {
            "clients/connected": connected,
            "clients/disconnected": total - connected,
            "clients/total": total,
            "backlogs/count": self.backlogs.result.count,
            "backlogs/bytes": self.backlogs.result.total_bytes,
            "backlogs/largest_bytes": self.backlogs.result.largest_bytes,
        }

    async def wait_for_cleanup(self, client: Client) -> None:
        """Wait until a closed client has left its session, unless the caller is one of its own hooks."""
        self.hasten_cleanup(client)
        task = self.task_for(client)
        if task is not None and not self._is_hook_of(client):
            await asyncio.wait([task], timeout=self._core.config.capacity.grace_time)

    def hasten_cleanup(self, client: Client) -> bool:
        """Clean up a connection ahead of the others that are departing. Return False if it is not one."""
        is_departing = self.departing.remove(client)
        if is_departing:
            self._start_task(client)
        return is_departing

    def _is_hook_of(self, client: Client) -> bool:
        """Return True if the caller is a hook that the client's cleanup waits for, or that hook's task."""
        for each in (client, *self._core.departures.get(client.client_id, ())):
            tasks = (self.task_for(each), each.optional.connect_hooks_task)
            if asyncio.current_task() in tasks or (any(map(is_in_hook, tasks)) and is_context_of(each.info)):
                return True
        return False

    def task_for(self, client: Client) -> asyncio.Task[Any] | None:
        """Return the task that is serving the client, if any."""
        return self._tasks.get(client)

    def tasks(self) -> set[asyncio.Task[Any]]:
        """Return the tasks that are serving clients."""
        return {task for task in self._tasks.values() if task is not None}

    def accept(self, connection: Connection) -> None:
        """Create a Client for a new connection, or abort the connection if there are too many."""
        core = self._core
        capacity = core.config.capacity
        core.stats.connections += 1
        peer = connection.peer
        per_host = capacity.maximum_connections_per_address
        too_many = len(self._tasks) >= capacity.maximum_connections + MAX_OVERFLOW_CONNECTIONS
        if too_many or (per_host and self._host_is_full(_host(peer), per_host)) or not self.accepting:
            self._report_refusal(peer, too_many)
            connection.abort()
            return
        client = Client(connection, self._context)
        if core.hooks.has_hooks:
            client.create_info(peer)
        self._count_connection(client, 1)
        self._tasks[client] = None
        self._schedule.watch(client)
        core.flow.connection_opened(client)
        connection.attach(client)
        if connection.has_unread():
            client.on_readable()

    def _report_refusal(self, peer: Peer, broker_is_full: bool) -> None:
        """Log and count a connection that is closed before anything is read from it."""
        level = logging.WARNING
        error: MqttError
        if self.accepting:
            name = "connections" if broker_is_full else "connections_per_address"
            limit = getattr(self._core.config.capacity, f"maximum_{name}")
            error = QuotaExceeded.at_limit(name, f"too many connections (capacity.maximum_{name} = {limit})")
        else:
            level = logging.INFO
            error = ServerShuttingDown("the broker is shutting down")
        self._core.stats.refuse(self._core.clock(), peer.address, "", error)
        cause = str(error)
        self._refusal_log.log(level, cause, _host(peer), "refused %s: %s", peer.address, cause)

    def _host_is_full(self, host: str, per_host: int) -> bool:
        return bool(host) and self._addresses[host] >= per_host

    def _count_connection(self, client: Client, step: int) -> None:
        """Add (*step* 1) or remove (-1) a connection in the memory budget and the count for its address."""
        self._core.budget.reserve(step * client.idle_memory_bytes)
        if self._core.config.capacity.maximum_connections_per_address:
            host = _host(client.peer)
            self._addresses[host] += step
            if not self._addresses[host]:
                del self._addresses[host]

    def abort_all(self, reason: str) -> None:
        """Abort every connection, and cancel cleanups that are in progress."""
        if not self._is_out_of_time:
            _report_cut_off("the output", [client for client in self if client.blocked])
            busy = [client for client, task in self._tasks.items() if task and not task.done()]
            _report_cut_off("the hooks", busy)
        self._is_out_of_time = True
        for client in self.departing.pop_all():
            self._start_task(client)
        for client, task in tuple(self._tasks.items()):
            if client.read_finished and task is not None:
                cancel_task(task)
            client.abort(ServerShuttingDown(reason))
            client.cancel()

    def _read_with_hooks(self, client: Client, data: bytes) -> Pause | None:
        """Call `handle_input`. Coroutine hooks need a current task from the start, so they borrow one."""
        hooks = self._core.hooks
        caller = hooks.caller
        if self._precheck.active_client is not None:  # a hook has caused this read
            self._precheck.flush_pending()
        # No coroutine hook runs for PUBACK and PINGREQ packets.
        needs_task = hooks.has_async_hooks and not (client.reader is None and ACKS_AND_PINGS.fullmatch(data))
        if needs_task and not caller.spare_task.enter(client):
            return Pause(None, data)
        was_outside_task = caller.outside_task
        caller.outside_task = not needs_task
        pause = None
        try:
            pause = handle_input(client, data)
        finally:
            caller.outside_task = was_outside_task
            if needs_task:
                caller.spare_task.leave(None if pause is None else client)
        return pause

    def _serve(self, client: Client, pause: Pause | None, is_deferred: bool) -> None:
        """Run the client's read loop.

        Creating a task costs more than handling most packets, so unless it *is_deferred*, the loop starts in
        this call and moves to a task only if it suspends. An idle client is deferred when its connection
        ends, which can happen to a whole fleet at once.
        """
        if is_deferred and client.session is not None and not self._is_out_of_time:
            self.departing.add(client)
            return
        caller = self._core.hooks.caller
        needs_task = self._core.hooks.has_async_hooks
        if is_deferred or (needs_task and not caller.spare_task.enter(client)):
            self._start_task(client, pause)
            return
        work = serve_client(self._core, client, pause)
        was_outside_task = caller.outside_task
        caller.outside_task = not needs_task
        try:
            try:
                rest = ResumedCoroutine(work, work.send(None))
            finally:
                caller.outside_task = was_outside_task
                if needs_task:
                    caller.spare_task.leave()
        except StopIteration as done:
            if not done.value:
                self._forget(client)
        except (Exception, asyncio.CancelledError) as error:
            self._on_task_failed(client, error)
        else:
            task = caller.spare_task.take_over(rest) if needs_task else start_task(rest)
            self._track(client, task)
            client.task = None if client.read_finished else task

    async def _serve_departure(self, client: Client) -> None:
        """Run the read loop in a worker of the Slicer, which is the client's own task if this suspends."""
        self._tasks[client] = asyncio.current_task()
        try:
            is_open = await serve_client(self._core, client, None)
        except asyncio.CancelledError:
            self._forget(client)
            raise
        except Exception as error:
            self._on_task_failed(client, error)
            return
        if is_open:
            self._tasks[client] = None
        else:
            self._forget(client)

    def _start_task(self, client: Client, pause: Pause | None = None) -> None:
        self._track(client, start_task(serve_client(self._core, client, pause)))

    def _track(self, client: Client, task: asyncio.Task[bool]) -> None:
        self._tasks[client] = task
        task.add_done_callback(partial(self._on_task_done, client))

    def _on_task_done(self, client: Client, task: asyncio.Task[bool]) -> None:
        error = None if task.cancelled() else task.exception()
        if error is not None:
            self._on_task_failed(client, error)
        elif task.cancelled() or not task.result():
            self._forget(client)
        elif self._tasks.get(client) is task:  # a newer task may have replaced it
            self._tasks[client] = None

    def _on_task_failed(self, client: Client, error: BaseException) -> None:
        log.error("client %s: unexpected error", quote(client.client_id), exc_info=error)
        for observer in self.failure_observers:
            observer(error)
        self._forget(client)

    def _forget(self, client: Client) -> None:
        del self._tasks[client]
        if self._core.departures:
            finish_departure(self._core, client)
        self._schedule.remove(client)
        self._core.flow.connection_closed(client)
        self._count_connection(client, -1)
        if self._core.access.permissions is not None:
            self._core.access.invalidate(client.info)


@contextmanager
def _ignoring_requests(context: ClientContext) -> Iterator[None]:
    """Leave every packet that would need an acknowledgement unhandled, as if it had not been read."""
    dispatch = context.dispatch
    fast_lane = context.fast_lane

    def dispatch_while_stopping(client: Client, packet: Packet) -> Awaitable[None] | None:
        if type(packet) in WHILE_STOPPING:
            return dispatch(client, packet)
        if client.is_input_overdue:
            client.report_cut_off(packet)
        return None

    context.dispatch = dispatch_while_stopping
    context.fast_lane = no_fast_lane
    try:
        yield
    finally:
        context.dispatch = dispatch
        context.fast_lane = fast_lane


def _report_cut_off(what: str, clients: list[Client]) -> None:
    if clients:
        text = "the stop cut off %s of %d clients, such as %s (capacity.grace_time)"
        log.warning(text, what, len(clients), quote(clients[0].client_id))


def _begin_closing(client: Client) -> Step:
    if client.blocked or _awaits_acknowledgement(client):
        return _close_later(client)
    _close(client)
    return None


async def _close_later(client: Client) -> None:
    await client.output.wait_drained()
    while _awaits_acknowledgement(client):
        await sleep(POLL_SECONDS)
    _close(client)


def _awaits_acknowledgement(client: Client) -> bool:
    """Return True if a reply to the client waits for a commit, a hook or a fan-out."""
    if is_in_hook(client.task) and client.session is not None and not client.is_input_overdue:
        return True
    return is_reply_waiting(client, PUBLISH_ACKS)


def _close(client: Client) -> None:
    client.end(ServerShuttingDown("the broker is shutting down"), flush=True)
    if client.is_input_overdue:
        client.cancel()


async def _wait_closed(clients: list[Client]) -> None:
    for client in clients:
        await client.wait_closed()


async def _wait_until(deadline: float, futures: set[asyncio.Future[None]]) -> None:
    await asyncio.wait(futures, timeout=max(0.0, deadline - asyncio.get_running_loop().time()))


def _host(peer: Peer) -> str:
    """Return the address without its port, or "" if the transport has no addresses."""
    return "" if peer.transport == "unix" else peer.address.rpartition(":")[0]


def build_client_context(
    core: MqttState,
    names: TopicNames,
    fast_lane: FastLane,
    read: Callable[[Client, bytes], Pause | None],
    serve: Callable[[Client, Pause | None, bool], None],
) -> ClientContext:
    use_fast_lane = fast_lane.enabled and core.config.capacity.fast_lane and not core.config.cluster.enabled
    dispatch = make_dispatcher(core)
    if limits_input(core.config.limits):
        dispatch = paced(dispatch, core.config.limits)
    readers = Readers(core.config.limits.maximum_packet_size, names)
    return ClientContext(
        limits=core.config.limits,
        protocol=core.config.protocol,
        clock=core.clock,
        stats=core.stats,
        budget=core.budget,
        journal=core.journal,
        readers=readers,
        shared_readers={version: readers.take(version) for version in Version},
        dropped=core.dropped,
        dispatch=dispatch,
        read=read,
        serve=serve,
        fast_lane=fast_lane.consume if use_fast_lane else no_fast_lane,
        fast_lane_first_bytes=fast_lane.uniform_first_bytes if use_fast_lane else (),
        on_delivered=core.hooks.on_delivered if core.hooks.on_delivered.is_handled else None,
        promises_storage=core.publishing.promises_storage,
        reject_unstored=partial(reject_unstored_publish, core),
    )
