"""MqttServer: all of one broker, from the accepted socket to the last trace of its client."""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from functools import partial
from typing import Any

from broker.core.state import Core
from broker.errors import ServerShuttingDown
from broker.hook.cancellation import cancel_task
from broker.hook.eager import ResumedCoroutine
from broker.log_limiter import LogLimiter
from broker.mqtt.client import Client, ClientContext, no_fast_lane
from broker.mqtt.fastlane.connect import ConnectPath
from broker.mqtt.fastlane.lane import FastLane
from broker.mqtt.handlers.disconnect import handle_empty_disconnect, serve_client
from broker.mqtt.handlers.dispatch import make_dispatcher
from broker.mqtt.handlers.publish import check_publish_topic, handle_publish, reject_unstored_publish
from broker.mqtt.output import Flusher
from broker.packet.reader import Readers, TopicNames
from broker.transport.base import Awake, Connection, LoopIteration, Peer

log = logging.getLogger("broker")

PUBLISH = 3  # the packet type, which the fast lane leaves alone while hooks inspect it
# connections above the maximum that are still read, so that CONNACK can say why
MAX_OVERFLOW_CONNECTIONS = 64


class MqttServer:
    """Every client that has a connection, and the task that serves it while it has something to say."""

    def __init__(self, core: Core) -> None:
        self._core = core
        names = TopicNames(core.config.protocol.disallowed_code_points == "reject")
        lane = FastLane(core, names, check_publish_topic, handle_publish)
        self._context = build_client_context(core, names, lane, self._serve, self._goodbye)
        self.flush_pending = lane.precheck.flush_pending
        self._tasks: dict[Client, asyncio.Task[bool] | None] = {}
        self._addresses: Counter[str] = Counter()
        self._refusal_log = LogLimiter(log, core.clock)
        self.accepting = False  # new ones are accepted
        self.loop_iteration = LoopIteration(Awake(core.config.capacity.stay_awake))

    def __len__(self) -> int:
        return len(self._tasks)

    def __iter__(self) -> Iterator[Client]:
        """As they are now: some may go while the caller looks at others."""
        return iter(tuple(self._tasks))

    def start_accepting(self) -> None:
        """Accept clients. A Flusher that another loop left behind would wait for that loop."""
        self.accepting, self._context.flusher = True, Flusher(self.loop_iteration)

    def task_for(self, client: Client) -> asyncio.Task[bool] | None:
        """The one that serves *client* at the moment."""
        return self._tasks.get(client)

    def tasks(self) -> set[asyncio.Task[Any]]:
        """All that serve somebody at the moment."""
        return {task for task in self._tasks.values() if task is not None}

    def accept(self, connection: Connection) -> None:
        """A listener has a new one. It is dropped if there are too many."""
        core, capacity = self._core, self._core.config.capacity
        core.stats.connections += 1
        peer, most = connection.peer, capacity.maximum_connections_per_address
        too_many = len(self._tasks) >= capacity.maximum_connections + MAX_OVERFLOW_CONNECTIONS
        if too_many or (most and self._fills(_host(peer), most)) or not self.accepting:
            core.stats.connections_refused += 1
            self._log_refusal(peer, too_many)
            connection.abort()
            return
        client = Client(connection, self._context)
        if core.hooks.has_hooks:
            client.create_info(peer)
        self._count(client, 1)
        self._tasks[client] = None
        connection.attach(client)
        if connection.has_unread():
            client.left()

    def _log_refusal(self, peer: Peer, broker_is_full: bool) -> None:
        """Log why a connection is closed before anything is read from it."""
        level = logging.WARNING
        if self.accepting:
            setting = "maximum_connections" if broker_is_full else "maximum_connections_per_address"
            limit = getattr(self._core.config.capacity, setting)
            cause = f"too many connections (capacity.{setting} = {limit})"
        else:
            level = logging.INFO
            cause = "the broker is shutting down"
        self._refusal_log.log(level, cause, _host(peer), "refused %s: %s", peer.address, cause)

    def _fills(self, host: str, most: int) -> bool:
        """Whether *host* has all the connections that it may have."""
        return bool(host) and self._addresses[host] >= most

    def _count(self, client: Client, step: int) -> None:
        """*client* is one more, or one less: its bytes, and its address if that matters to anybody."""
        self._core.budget.reserve(step * client.idle_memory_bytes)
        if self._core.config.capacity.maximum_connections_per_address:
            host = _host(client.peer)
            self._addresses[host] += step
            if not self._addresses[host]:
                del self._addresses[host]

    def abort_all(self, why: str) -> None:
        """Drop every connection at once; one that is seen off has had its time, too."""
        for client, task in tuple(self._tasks.items()):
            if client.read_finished and task is not None:
                cancel_task(task)
            client.abort(ServerShuttingDown(why))
            client.cancel()

    def _serve(self, client: Client, data: bytes) -> None:
        """*client* has sent *data*, has more to be read, or is at its end.

        What arrives is served in place, and gets a task only if it waits or hooks are coroutines. CONNECT,
        CONNACK and DISCONNECT cost 137 us with three tasks, and 90 without; a message of one of a hundred
        publishers with a plain hook 16 and 12 (mqttload connect, fanin; CPython 3.11).
        """
        work, hooks = serve_client(self._core, client, data), self._core.hooks
        if not data or hooks.has_async_hooks:
            self._spawn(client, work)
            return
        before, hooks.outside_task = hooks.outside_task, True
        try:
            waits_for = work.send(None)
        except StopIteration as done:
            if not done.value:
                self._forget(client)
        except (Exception, asyncio.CancelledError) as error:
            self._failed(client, error)
        else:
            task = self._spawn(client, ResumedCoroutine(work, waits_for))
            client.task = None if client.read_finished else task
        finally:
            hooks.outside_task = before

    def _goodbye(self, client: Client) -> None:
        """*client*, which nobody serves, has sent DISCONNECT and nothing else."""
        client.read_state = 1
        try:
            waits = handle_empty_disconnect(self._core, client)
        except Exception as error:
            client.abort_on_internal_error(error, "end of a connection")
            self._forget(client)
        else:
            if waits is None:
                self._forget(client)
            else:
                self._spawn(client, _gone(waits))

    def _spawn(self, client: Client, work: Coroutine[Any, Any, bool]) -> asyncio.Task[bool]:
        task = self._tasks[client] = asyncio.create_task(work)
        task.add_done_callback(partial(self._served, client))
        return task

    def _served(self, client: Client, task: asyncio.Task[bool]) -> None:
        error = None if task.cancelled() else task.exception()
        if error is not None:
            self._failed(client, error)
        elif task.cancelled() or not task.result():
            self._forget(client)
        elif self._tasks.get(client) is task:  # else it was served in place since, or is gone
            self._tasks[client] = None

    def _failed(self, client: Client, error: BaseException) -> None:
        log.error("client %r: unexpected error", client.client_id, exc_info=error)
        self._forget(client)

    def _forget(self, client: Client) -> None:
        del self._tasks[client]
        self._count(client, -1)
        if self._core.hooks.permissions is not None:
            self._core.hooks.permissions.invalidate(client.info)


async def _gone(waits: Awaitable[None]) -> bool:
    await waits
    return False


def _host(peer: Peer) -> str:
    """Its address without the port; empty for other than TCP, where all have the same one."""
    return "" if peer.transport == "unix" else peer.address.rpartition(":")[0]


def build_client_context(
    core: Core,
    names: TopicNames,
    lane: FastLane,
    serve: Callable[[Client, bytes], None],
    goodbye: Callable[[Client], None],
) -> ClientContext:
    connect_path = ConnectPath(core, goodbye)
    fast, watched = core.config.capacity.fast_lane, core.hooks.inspects_publish and not lane.precheck.enabled
    return ClientContext(
        limits=core.config.limits,
        protocol=core.config.protocol,
        clock=core.clock,
        stats=core.stats,
        budget=core.budget,
        journal=core.journal,
        readers=Readers(core.config.limits.maximum_packet_size, names, PUBLISH if watched else -1),
        dropped=core.dropped,
        dispatch=make_dispatcher(core),
        serve=serve,
        fast_lane=lane.consume if lane.enabled and fast else no_fast_lane,
        retry_fast_lane_in_task=lane.precheck.enabled and core.hooks.has_async_hooks,
        fast_connect=connect_path.consume if connect_path.enabled and fast else None,
        on_delivered=core.hooks.on_delivered if core.hooks.has_on_delivered else None,
        reject_unstored=partial(reject_unstored_publish, core),
    )
