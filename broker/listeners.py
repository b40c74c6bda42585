"""Binds the configured addresses, each with its own TLS, proxy and login settings."""

from __future__ import annotations

import ssl
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from broker.config import Auth, Config, ListenerSettings, Tls
from broker.core.listener_policy import ListenerPolicy
from broker.core.reload import prepare_all
from broker.core.service import Problem, Service
from broker.core.state import Core
from broker.listener_tls import load_tls, warn_about_unused_tls
from broker.mqtt.server import MqttServer
from broker.transport.base import Listener, TransportOptions
from broker.transport.crl import RevocationList
from broker.transport.listen import listen
from broker.unix_time import unix_time

if TYPE_CHECKING:
    from broker.auth import Authenticator


class Listeners(Service):
    """Hands connections to the MQTT server, and HTTP requests to the services that have a route for them."""

    def __init__(self, core: Core, mqtt_server: MqttServer) -> None:
        config = core.config
        self._core = core
        self._mqtt_server = mqtt_server
        self._contexts: dict[Tls, ssl.SSLContext] = {}
        self.bound: list[Listener] = []
        self.authenticators: dict[Auth, Authenticator] = {}  # shared by listeners with equal settings
        self._policies = {each: self._make_policy(each.tls, each.auth) for each in config.listener_settings}
        core.access.default_policy = self._make_policy(config.tls, config.auth)

    def _make_policy(self, tls: Tls, auth: Auth) -> ListenerPolicy:
        core = self._core
        if auth.enabled and auth not in self.authenticators:
            from broker.auth import Authenticator

            timeout = core.config.limits.authentication_timeout
            wall = partial(unix_time, core.store_time)
            self.authenticators[auth] = Authenticator(auth, timeout=timeout, clock=core.clock, wall=wall)
        return ListenerPolicy(core.config, tls, auth, self.authenticators.get(auth))

    async def start(self) -> None:
        core = self._core
        warn_about_unused_tls(core.config)
        self._use_tls(load_tls(core.config))
        routes = {path: route for service in core.services for path, route in service.http_routes().items()}
        for settings, acl in zip(core.config.listener_settings, core.config.listener_acls, strict=True):
            proxy = settings.proxy
            proxies = None
            if proxy.enabled:
                from broker.transport.proxy import TrustedProxies

                proxies = TrustedProxies(proxy.networks, proxy.protocol, proxy.header)
            options = self._transport_options(settings)
            listener = listen(settings.address, options, self._mqtt_server.accept, routes, proxies)
            await listener.start()
            core.access.policies[listener.url] = self._policies[settings]  # before the loop runs again
            if core.access.grants is not None:
                core.access.grants.add_listener(listener.url, acl.file)
            self.bound.append(listener)

    async def stop(self) -> None:
        try:
            for listener in self.bound:
                await listener.stop()
        finally:
            self.bound.clear()
            for authenticator in self.authenticators.values():
                await authenticator.stop()

    def problems(self) -> Iterator[Problem]:
        for authenticator in self.authenticators.values():
            yield from authenticator.problems()

    def prepare_reload(self) -> Callable[[], None]:
        loaded = load_tls(self._core.config)
        apply_logins = prepare_all(self.authenticators.values())

        def apply() -> None:
            self._use_tls(loaded)
            apply_logins()

        return apply

    def _use_tls(self, loaded: dict[Tls, tuple[ssl.SSLContext, RevocationList]]) -> None:
        for settings, policy in self._policies.items():
            if settings.encrypted:
                self._contexts[settings.tls], policy.revoked = loaded[settings.tls]

    def _transport_options(self, settings: ListenerSettings) -> TransportOptions:
        config = self._core.config
        return replace(
            websocket_options(config),
            engine=config.transport.engine,
            loop_iteration=self._core.loop_iteration,
            ssl_context=partial(self._contexts.__getitem__, settings.tls),
            paced_accept=settings.auth.enabled,
            handshake_timeout=settings.tls.handshake_timeout,
        )


def websocket_options(config: Config) -> TransportOptions:
    """Return the options that all listeners share with the ASGI application."""
    return TransportOptions(
        websocket_origins=config.websocket.origins,
        websocket_require_subprotocol=config.websocket.require_subprotocol,
        websocket_maximum_message_size=config.limits.maximum_packet_size + 1024,
        maximum_header_size=config.websocket.maximum_header_size,
    )
