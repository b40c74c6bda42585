"""The base class of front ends that serve WebSocket clients."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable

from broker.core.service import Service
from broker.core.slices import Step
from broker.errors import ConfigError, MqttError, QuotaExceeded, ReasonCode
from broker.hook.cancellation import cancel_task
from broker.hook.outages import is_outage
from broker.runtime.timing import sleep
from broker.store.order import Action
from broker.transport.base import Peer, RawConnection
from broker.transport.http11 import HttpError, Request
from broker.transport.origin import request_peer
from broker.transport.websocket import Handler, check_upgrade
from broker.web.socket import SocketGroup, WebSocket, peer_host

log = logging.getLogger("broker")

MINIMUM_GRACE_SECONDS = 0.1  # lets `on_disconnect` run when `capacity.grace_time` is 0

# A limit, or a hook that has failed. Neither says that the credentials are wrong.
UNDECIDED_REASONS = (
    ReasonCode.QUOTA_EXCEEDED,
    ReasonCode.CONNECTION_RATE_EXCEEDED,
    ReasonCode.IMPLEMENTATION_SPECIFIC_ERROR,
    ReasonCode.UNSPECIFIED_ERROR,
)


def may_connect_later(refusal: MqttError) -> bool:
    """Return True if the same credentials may succeed after *refusal*."""
    return is_outage(refusal) or refusal.reason in UNDECIDED_REASONS


class WebService(SocketGroup, Service):
    """Admits WebSocket clients, checks their deadlines and closes them when the broker stops."""

    def require_listener(self) -> None:
        """Raise ConfigError if clients would have no address to connect to."""
        if not any(url.lower().startswith(("ws:", "wss:")) for url in self.core.config.addresses):
            raise ConfigError(
                f"{self.protocol}.enabled needs a WebSocket listener, such as --listen ws://127.0.0.1:8080"
            )

    def websocket_route(self, make_socket: Callable[[RawConnection, Peer], WebSocket]) -> Handler:
        """Return a handler for `http_routes` that serves each upgrade with a new socket."""
        origins = self.core.config.websocket.origins

        async def serve(request: Request, raw: RawConnection, rest: bytes) -> None:
            check_upgrade(request, origins)
            peer = request_peer(raw.peer, request, origins)
            self._check_capacity(peer)
            try:
                await make_socket(raw, peer).open(request, rest)
            except MqttError as refusal:  # Access has logged the cause
                if may_connect_later(refusal):
                    raise HttpError(503, "The broker cannot accept the connection now.") from None
                raise HttpError(
                    401, "Not authorized.", [("WWW-Authenticate", 'Basic realm="pybroker"')]
                ) from None

        return serve

    def _check_capacity(self, peer: Peer) -> None:
        core = self.core
        maximum = core.config.capacity.maximum_connections_per_address
        if maximum and core.access.addresses[peer_host(peer)] >= maximum:
            limit = "connections_per_address"
            setting = "capacity.maximum_connections_per_address"
        elif not core.budget.allows(Action.NEW_SESSION):
            limit = "memory"
            setting = "capacity.maximum_bytes"
        else:
            return
        core.stats.connections += 1
        core.stats.refuse(
            core.clock(), peer.address, "", QuotaExceeded.at_limit(limit, f"limit reached ({setting})")
        )
        raise HttpError(503, "The broker cannot accept the connection now.", detail=setting)

    def sweep(self, now: float) -> Iterable[Step]:
        for socket in tuple(self.timed):
            if socket in self.timed:
                socket.check_deadlines(now)
            yield None

    async def stop(self) -> None:
        for socket in tuple(self.sockets):
            socket.on_stop()
        self.is_stopping = True
        for socket in self.departing.pop_all():
            socket.start_reading()
        self.flush()
        try:
            await self._wait_for_tasks(max(self.core.config.capacity.grace_time, MINIMUM_GRACE_SECONDS))
        finally:
            if self.tasks:
                log.warning(
                    "the stop cut off %d tasks of WebSocket clients (capacity.grace_time)", len(self.tasks)
                )
            while self.tasks:  # a cancelled handler still starts its socket's cleanup
                for task in self.tasks:
                    cancel_task(task)
                await self._wait_for_tasks(MINIMUM_GRACE_SECONDS)
            self.is_stopping = False

    async def _wait_for_tasks(self, seconds: float) -> None:
        clock = asyncio.get_running_loop().time
        deadline = clock() + seconds
        while self.tasks and clock() < deadline:
            await asyncio.wait(self.tasks, timeout=deadline - clock())
        await sleep(0)  # a task that is cancelled before its first step would skip its cleanup
