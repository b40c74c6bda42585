"""The cable front end as a service, and its interface for the embedding program."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterable, Mapping
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from functools import partial
from typing import Any, TypeVar

from broker.cable.broadcaster import publish
from broker.cable.controller import Controller
from broker.cable.endpoints import Endpoints
from broker.cable.hub import Hub
from broker.cable.protocol import BROADCASTER
from broker.cable.publications import RemoteDisconnect, parse_publication
from broker.cable.sessions import Revocation
from broker.cable.socket import CableSocket
from broker.core.service import Problem
from broker.core.slices import Step
from broker.core.state import Core
from broker.errors import BrokerError, ConfigError
from broker.queues.storage import Logs
from broker.runtime.threads import await_in_loop, running_loop
from broker.transport.websocket import Handler
from broker.web.json_text import dump
from broker.web.service import WebService

T = TypeVar("T")


class CableService(WebService):
    """Starts after the service that owns *logs*."""

    def __init__(self, core: Core, logs: Logs, make_hub: Callable[[Core, Logs], Hub] = Hub) -> None:
        settings = core.config.cable
        super().__init__(core, "cable", settings.maximum_message_size)
        self.require_listener()
        if settings.history and not core.config.queues.enabled:
            raise ConfigError("cable.history needs queues.enabled; enable that, or set cable.history = false")
        core.access.reserved_client_ids.add(BROADCASTER)  # its messages can carry a broadcast's `meta`
        self.hub = make_hub(core, logs)
        self.loop: asyncio.AbstractEventLoop | None = None  # set while the broker runs
        self._clients: list[Callable[[], AbstractAsyncContextManager[None]]] = []  # of other servers
        self._problem_lists: list[Callable[[], list[str]]] = []  # of those clients
        self._running = AsyncExitStack()
        if settings.rpc_url:
            from broker.cable.rpc import RpcController

            controller = self.hub.controller = RpcController(self.hub)
            self._clients.append(controller.running)
            self._problem_lists.append(controller.health.problems)
        if settings.redis_url:
            from broker.cable.redis_consumer import RedisConsumer
            from broker.cable.redis_subscriber import RedisSubscriber

            for reader in (RedisConsumer(self.hub), RedisSubscriber(self.hub)):
                self._clients.append(reader.running)
                self._problem_lists.append(reader.problems)

    async def load(self) -> None:
        self.loop = asyncio.get_running_loop()
        self.hub.sessions.load()

    async def start(self) -> None:
        await super().start()
        for running in self._clients:
            await self._running.enter_async_context(running())

    async def stop(self) -> None:
        try:
            for stream in tuple(self.hub.streams.by_topic.values()):
                stream.pump()
            await super().stop()
        finally:
            self.loop = None
            self.hub.presence.clear()
            await self._running.aclose()

    def sweep(self, now: float) -> Iterable[Step]:
        yield from self.hub.presence.expire(now)
        self.hub.sessions.sweep(now)
        yield from super().sweep(now)

    async def revoke_logins(self, user_name: str) -> None:
        if self.loop is not None:
            await self.hub.revoke(Revocation("user_name", user_name), reconnect=False)

    def recheck_subscriptions(self, client_id: str | None) -> None:
        self.hub.streams.recheck_subscriptions(client_id)

    def problems(self) -> Iterable[Problem]:
        return [Problem(text) for problems in self._problem_lists for text in problems()]

    def gauges(self) -> Mapping[str, int | str]:
        hub = self.hub
        return {
            "cable/clients": len(hub.owners),
            "cable/sessions": len(hub.sessions),
            "cable/streams": len(hub.streams.by_topic),
            "cable/calls/waiting": len(hub.calls),
            **{f"cable/errors/{kind}": count for kind, count in hub.errors.items()},
        }

    def http_routes(self) -> Mapping[str, Handler]:
        upgrade = self.websocket_route(partial(CableSocket, self, self.hub))
        return dict.fromkeys(self.hub.settings.paths, upgrade) | Endpoints(self.hub).routes()


class CableApi:
    """`Broker.cable`. Its coroutines work in any event loop while the broker runs."""

    __slots__ = ("_service",)

    def __init__(self, service: CableService | None) -> None:
        self._service = service

    def _bind(self, service: CableService | None) -> None:
        """Use the service that the broker has built for its next start, with the same controller."""
        previous = self._service
        self._service = service
        if previous and service and not (previous.hub.settings.rpc_url or service.hub.settings.rpc_url):
            self.controller = previous.hub.controller

    @property
    def _hub(self) -> Hub:
        if self._service is None:
            raise BrokerError("cable is disabled (cable.enabled = false)")
        return self._service.hub

    @property
    def controller(self) -> Controller:
        """Decides about connections and subscriptions. Set it before clients connect."""
        return self._hub.controller

    @controller.setter
    def controller(self, controller: Controller) -> None:
        if not isinstance(controller, Controller):
            raise TypeError(f"controller must be an instance of broker.cable.Controller, got {controller!r}")
        if self._hub.settings.rpc_url:
            raise ConfigError("a Python controller cannot be combined with cable.rpc_url")
        self._hub.controller = controller
        self._hub.core.access.protects_cable |= controller.authenticates

    async def broadcast(
        self,
        stream: str,
        data: Any,
        *,
        transient: bool = False,
        exclude_socket: str | None = None,
        broadcast_type: str | None = None,
    ) -> None:
        """Publish as the program and wait until it is stored. *data* is text, bytes or a JSON value.

        Raise ValueError or TypeError for an invalid argument, QuotaExceeded or StoreUnavailable.
        """
        payload = data if isinstance(data, str | bytes) else dump(data)
        meta = {"transient": transient, "exclude_socket": exclude_socket, "broadcast_type": broadcast_type}
        members = {"stream": stream, "data": payload, "meta": meta}
        publication = parse_publication(members, self._hub.settings.topic_prefix)
        await self._in_loop(publish(self._hub.streams, [publication], None))

    async def disconnect(self, identity: str, *, reconnect: bool = False) -> int:
        """Close the connections of an identity and delete its sessions. Return the number closed."""
        return await self._in_loop(self._hub.disconnect(RemoteDisconnect(identity, reconnect)))

    async def disconnect_user(self, user_name: str, *, reconnect: bool = False) -> int:
        """Like `disconnect`, but by User Name. Call this when a user's credentials are withdrawn."""
        return await self._in_loop(self._hub.revoke(Revocation("user_name", user_name), reconnect))

    async def _in_loop(self, work: Coroutine[Any, Any, T]) -> T:
        loop = self._service.loop if self._service else None
        if loop is None:
            work.close()
            raise BrokerError("the broker is not running")
        return await (work if loop is running_loop() else await_in_loop(loop, work))
