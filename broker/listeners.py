"""Binds the addresses in the `listen` setting."""

from __future__ import annotations

import ssl
from dataclasses import replace

from broker.config import Config
from broker.core.service import Service
from broker.core.state import Core
from broker.mqtt.server import MqttServer
from broker.transport.base import Listener, TransportOptions
from broker.transport.listen import listen
from broker.transport.tls import server_context
from broker.transport.websocket import Handler


class Listeners(Service):
    """Hands connections to the MQTT server, and HTTP requests to the services that have a route for them."""

    def __init__(self, core: Core, mqtt_server: MqttServer) -> None:
        self._core = core
        self._mqtt_server = mqtt_server
        self.bound: list[Listener] = []

    async def start(self) -> None:
        config = self._core.config
        options = replace(transport_options(config), turn=self._core.loop_iteration)
        routes: dict[str, Handler] = {}
        for service in self._core.services:
            routes.update(service.http_routes())
        for url in config.listen:
            listener = listen(url, options, self._mqtt_server.accept, routes)
            await listener.start()
            self.bound.append(listener)

    async def stop(self) -> None:
        try:
            for listener in self.bound:
                await listener.stop()
        finally:
            self.bound.clear()


def transport_options(config: Config) -> TransportOptions:
    """Return the settings of the listeners, loading the TLS files. Raise ConfigError."""
    return TransportOptions(
        engine=config.transport.engine,
        ssl_context=_ssl_context(config),
        handshake_timeout=config.tls.handshake_timeout,
        websocket_origins=config.websocket.origins,
        websocket_require_subprotocol=config.websocket.require_subprotocol,
        websocket_maximum_message_size=config.limits.maximum_packet_size + 1024,
        maximum_header_size=config.websocket.maximum_header_size,
    )


def _ssl_context(config: Config) -> ssl.SSLContext | None:
    tls = config.tls
    if not tls.certificate:
        return None
    return server_context(
        tls.certificate,
        tls.key or tls.certificate,
        client_ca=tls.client_ca or None,
        client_certificates=tls.client_certificates,
        minimum=tls.minimum_version,
        ciphers=tls.ciphers or None,
    )
