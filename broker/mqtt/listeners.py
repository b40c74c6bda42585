"""Binds the configured addresses, each with its own TLS, proxy and login settings, and follows a reload."""

from __future__ import annotations

import contextlib
import os
import ssl
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING

from broker.config import Auth, Config, ListenerSettings, Tls
from broker.core.access import ConnectedClient
from broker.core.listener_policy import ListenerPolicy
from broker.core.reload import prepare_all
from broker.core.service import Problem, Service, SettingsChange
from broker.core.state import Core
from broker.errors import BrokerError, ConfigError, MqttError, NotAuthorized, ReasonCode
from broker.hook.login import CertificateLogin
from broker.mqtt.listener_tls import load_tls, warn_about_unused_tls
from broker.mqtt.server import MqttServer
from broker.runtime.unix_time import unix_time
from broker.transport.address import parse_address
from broker.transport.base import Listener, TransportOptions
from broker.transport.crl import RevocationList
from broker.transport.listen import bind_tcp, bind_unix, listen
from broker.transport.memory import MemoryListener

if TYPE_CHECKING:
    from broker.auth import Authenticator
    from broker.auth.sql.rechecks import Rechecks

LoadedTls = dict[Tls, tuple[ssl.SSLContext, RevocationList]]


@dataclass(slots=True, eq=False)
class Endpoint:
    """One configured address. A reload keeps the object of an address that stays."""

    settings: ListenerSettings
    acl_path: str
    policy: ListenerPolicy
    url: str = ""  # with the bound port, once it has been bound
    listener: Listener | None = None
    bound_with: object = None  # the `socket_settings` of `listener`
    failure: str = ""  # why a reload could not bind it

    @property
    def socket_settings(self) -> object:
        """The settings that a listener cannot change while it runs."""
        return self.settings.proxy, self.settings.tls.handshake_timeout, self.settings.auth.enabled


class Listeners(Service):
    """Hands connections to the MQTT server, and HTTP requests to the services that have a route for them."""

    def __init__(self, core: Core, mqtt_server: MqttServer) -> None:
        self._core = core
        self._mqtt_server = mqtt_server
        self._tls: LoadedTls = {}
        self.is_started = False
        self._rechecks: list[Rechecks] = []
        self.authenticators: dict[Auth, Authenticator] = {}  # shared by listeners with equal settings
        self.authenticators = self._make_authenticators(core.config)
        self.endpoints = self._make_endpoints(core.config)
        core.access.default_policy = self._make_policy(core.config, core.config.tls, core.config.auth)

    @property
    def bound(self) -> list[Listener]:
        return [each.listener for each in self.endpoints if each.listener is not None]

    def _make_authenticators(self, config: Config) -> dict[Auth, Authenticator]:
        """Return those that *config* needs. New ones read their files, and may raise ConfigError."""
        core = self._core
        found: dict[Auth, Authenticator] = {}
        for auth in (*(each.auth for each in config.listener_settings), config.auth):
            if auth.enabled and auth not in found:
                from broker.auth import Authenticator

                timeout = config.limits.authentication_timeout
                wall = partial(unix_time, core.store_time)
                known = self.authenticators.get(auth)
                found[auth] = known or Authenticator(auth, timeout=timeout, clock=core.clock, wall=wall)
        return found

    def _make_policy(self, config: Config, tls: Tls, auth: Auth) -> ListenerPolicy:
        return ListenerPolicy(
            config, tls, auth, self.authenticators.get(auth) or self._core.access.common_verifier
        )

    def _make_endpoints(self, config: Config) -> list[Endpoint]:
        pairs = zip(config.listener_settings, config.listener_acls, strict=True)
        return [
            Endpoint(each, acl.file, self._make_policy(config, each.tls, each.auth)) for each, acl in pairs
        ]

    async def start(self) -> None:
        warn_about_unused_tls(self._core.config)
        self._use_tls(load_tls(self._core.config))
        self._start_rechecks()
        for endpoint in self.endpoints:
            endpoint.url = ""
            await self._bind(endpoint)
        self.is_started = True

    def _start_rechecks(self) -> None:
        """Let each `[auth.sql]` reach its clients, also that of an Authenticator among the hooks."""
        verifiers = (*self.authenticators.values(), *self._core.hooks.all)
        self._rechecks = [found for each in verifiers if (found := getattr(each, "sql_rechecks", None))]
        for each in self._rechecks:
            each.start(self._core)

    def sweep(self, now: float) -> Iterator[None]:
        for each in self._rechecks:
            yield from each.sweep(now)

    async def _bind(self, endpoint: Endpoint) -> None:
        core = self._core
        proxy = endpoint.settings.proxy
        proxies = None
        if proxy.enabled:
            from broker.transport.proxy import TrustedProxies

            proxies = TrustedProxies(proxy.networks, proxy.protocol, proxy.header)
        routes = {path: route for service in core.services for path, route in service.http_routes().items()}
        options = self._transport_options(endpoint)
        url = endpoint.url or endpoint.settings.address
        listener = listen(url, options, self._mqtt_server.accept, routes, proxies)
        await listener.start()
        endpoint.listener = listener
        endpoint.url = listener.url
        endpoint.bound_with = endpoint.socket_settings
        self._register(endpoint)  # before the loop runs again

    def _register(self, endpoint: Endpoint) -> None:
        access = self._core.access
        access.policies[endpoint.url] = endpoint.policy
        if access.grants is not None:
            access.grants.add_listener(endpoint.url, endpoint.acl_path)

    async def stop(self) -> None:
        self.is_started = False
        try:
            for endpoint in self.endpoints:
                await _unbind(endpoint)
        finally:
            for authenticator in self.authenticators.values():
                await authenticator.stop()

    async def review(self) -> tuple[list[str], list[str]]:
        causes = [await each.try_database() for each in self.authenticators.values()]
        return [f"logins would fail: {cause}" for cause in dict.fromkeys(causes) if cause], []

    def problems(self) -> Iterator[Problem]:
        yield from (Problem(each.failure) for each in self.endpoints if each.failure)
        for authenticator in self.authenticators.values():
            yield from authenticator.problems()

    def _use_tls(self, loaded: LoadedTls) -> None:
        self._tls = loaded
        for endpoint in self.endpoints:
            if endpoint.settings.encrypted:
                endpoint.policy.revoked = loaded[endpoint.settings.tls][1]

    def _transport_options(self, endpoint: Endpoint) -> TransportOptions:
        core = self._core
        settings = endpoint.settings
        socket_mode = core.config.transport.socket_mode
        return replace(
            websocket_options(core.config),
            engine=core.config.transport.engine,
            socket_mode=int(socket_mode, 8) if socket_mode else None,
            loop_iteration=core.loop_iteration,
            ssl_context=partial(self._context_of, endpoint),
            # The budget does not count unhandled input, so that input must stay small beside the budget.
            long_read_room=core.budget.maximum // 128,
            paced_accept=self._core.config.verifies_logins(settings.auth),
            handshake_timeout=settings.tls.handshake_timeout,
            on_refusal=lambda address, error: core.stats.refuse(core.clock(), address, "", error),
        )

    def _context_of(self, endpoint: Endpoint) -> ssl.SSLContext:
        if endpoint not in self.endpoints:
            raise ConnectionError("the listener has been removed")
        return self._tls[endpoint.settings.tls][0]

    # ---- reloading

    async def check_addresses(self, config: Config) -> None:
        """Raise ConfigError if the new addresses in *config* cannot be bound. They are, for a moment."""
        if not self.is_started:
            return
        wanted = [url for url in config.addresses if url != MemoryListener.url]
        freed_ports = set()
        for endpoint in self.endpoints:
            if endpoint.listener is not None and endpoint.settings.address in wanted:
                wanted.remove(endpoint.settings.address)
            elif endpoint.listener is not None and endpoint.url != MemoryListener.url:
                freed_ports.add(parse_address(endpoint.url).port)
        with contextlib.ExitStack() as probes:
            for address in map(parse_address, wanted):
                try:
                    if address.scheme == "unix":
                        sockets = [bind_unix(address.path)]
                        probes.callback(os.unlink, address.path)
                    else:
                        sockets = await bind_tcp(
                            address.host, 0 if address.port in freed_ports else address.port
                        )
                        freed_ports.discard(address.port)
                    for sock in [probes.enter_context(each) for each in sockets]:
                        sock.listen()
                except OSError as error:
                    raise ConfigError(f"cannot listen on {address}: {error.strerror or error}") from None

    def prepare_settings(self, config: Config) -> SettingsChange:
        loaded = load_tls(config)
        authenticators = self._make_authenticators(config)
        retired = [each for auth, each in self.authenticators.items() if auth not in authenticators]
        apply_logins = prepare_all(
            each for auth, each in self.authenticators.items() if auth in authenticators
        )
        removed: list[Endpoint] = []
        replaced: dict[str, ListenerPolicy | None] = {}  # the previous policies by URL; None if it is closed

        def apply() -> None:
            apply_logins()
            self.authenticators = authenticators
            self._start_rechecks()
            removed.extend(self._replace_endpoints(config, replaced))
            self._use_tls(loaded)

        async def finish() -> None:
            access = self._core.access
            stopping = [each for each in self.endpoints if each.bound_with != each.socket_settings]
            for endpoint in (*removed, *stopping):
                await _unbind(endpoint)
            if replaced:
                await self._core.slicer.add(self._end_outdated_logins(replaced))
            for endpoint in removed:
                access.policies.pop(endpoint.url, None)
                if access.grants is not None:
                    access.grants.remove_listener(endpoint.url)
            for authenticator in retired:
                await authenticator.stop()
            await self._bind_missing()

        return SettingsChange(apply, finish)

    def _replace_endpoints(
        self, config: Config, replaced: dict[str, ListenerPolicy | None]
    ) -> list[Endpoint]:
        """Put the settings of *config* in force for the addresses that stay. Return the other endpoints."""
        access = self._core.access
        previous = self.endpoints
        self.endpoints = self._make_endpoints(config)
        for position, new in enumerate(self.endpoints):
            kept = next((each for each in previous if each.settings.address == new.settings.address), None)
            if kept is None:
                continue
            previous.remove(kept)
            self.endpoints[position] = kept
            if not kept.policy.has_same_rules(new.policy):
                replaced[kept.url] = kept.policy
                kept.policy = new.policy
            kept.settings = new.settings
            kept.acl_path = new.acl_path
            if kept.url:
                self._register(kept)
        replaced.update(dict.fromkeys(each.url for each in previous if each.url))
        default_policy = self._make_policy(config, config.tls, config.auth)
        if not default_policy.has_same_rules(access.default_policy):
            replaced[""] = access.default_policy
            access.default_policy = default_policy
        if replaced or any(not each.url for each in self.endpoints):
            access.configure(config)
        return previous

    def _end_outdated_logins(self, replaced: dict[str, ListenerPolicy | None]) -> Iterator[None]:
        """Disconnect the clients of closed listeners, and those that the new rules might not admit."""
        access = self._core.access
        clients: set[ConnectedClient] = {*self._mqtt_server, *access.connected_clients()}
        for client in clients:
            url = client.peer.listener if client.peer.listener in access.policies else ""
            if url in replaced and (previous := replaced[url]) is None:
                client.end(MqttError("its listener was removed", ReasonCode.ADMINISTRATIVE_ACTION))
            elif url in replaced and previous is not None and not self._is_still_admitted(client, previous):
                client.end(NotAuthorized("the login settings of its listener have changed"))
            yield

    def _is_still_admitted(self, client: ConnectedClient, previous: ListenerPolicy) -> bool:
        access = self._core.access
        policy = access.policies.get(client.peer.listener, access.default_policy)
        login = client.info.login
        if (
            access.find(client.client_id) is not client
            or policy.certificate_rules != previous.certificate_rules
        ):
            return False
        if login is None and client.user_name is None:
            return policy.admits_anonymous(client.peer)
        if login is None:
            return policy.authenticator is None and not access.verifies_names and policy.trusts(client.peer)
        if isinstance(login, CertificateLogin) or policy.authenticator is previous.authenticator is not None:
            return True
        from broker.auth.passwords import PasswordLogin

        passwords = getattr(policy.authenticator, "passwords", None)
        return isinstance(login, PasswordLogin) and login.transfer(passwords)

    async def _bind_missing(self) -> None:
        """Raise BrokerError if an address was taken after its check. The next reload tries again."""
        for endpoint in self.endpoints:
            if endpoint.listener is None and self.is_started:
                try:
                    await self._bind(endpoint)
                    endpoint.failure = ""
                except OSError as error:
                    endpoint.failure = f"{error.strerror or error}; free the address and reload again"
            if not self.is_started:  # the broker may have stopped meanwhile
                await _unbind(endpoint)
        if failures := [each.failure for each in self.endpoints if each.failure]:
            raise BrokerError("; ".join(failures))


async def _unbind(endpoint: Endpoint) -> None:
    listener = endpoint.listener
    endpoint.listener = None
    if listener is not None:
        await listener.stop()


def websocket_options(config: Config) -> TransportOptions:
    """Return the options that all listeners share with the ASGI application."""
    return TransportOptions(
        websocket_origins=config.websocket.origins,
        websocket_require_subprotocol=config.websocket.require_subprotocol,
        websocket_maximum_message_size=config.limits.maximum_packet_size + 1024,
        maximum_header_size=config.websocket.maximum_header_size,
    )
