"""The ASGI application that serves MQTT over WebSocket on the port of a web application."""

from __future__ import annotations

import asyncio
import logging
from typing import Protocol

from broker.core.state import Core
from broker.embedding.lifecycle import Lifecycle
from broker.errors import BrokerError
from broker.mqtt.listeners import websocket_options
from broker.mqtt.server import MqttServer
from broker.runtime.diagnostics import LogLimiter
from broker.runtime.threads import await_in_loop, in_this_loop
from broker.transport.asgi import (
    LISTENER,
    AsgiWebSocket,
    Receive,
    Scope,
    Send,
    check_handshake,
    peer_of,
    refuse,
)
from broker.transport.base import host_of
from broker.transport.http11 import HttpError

log = logging.getLogger("broker")

NOT_RUNNING = "The MQTT broker is not running."
HELP = "This path speaks MQTT over WebSocket. Connect with an MQTT client and the subprotocol mqtt."


class Startable(Protocol):
    """The part of `Broker` that the application uses."""

    async def start(self) -> None: ...

    async def stop(self) -> None: ...


class AsgiApplication:
    """An ASGI 3 application. The broker may run in the server's event loop or in another thread."""

    def __init__(self, broker: Startable, lifecycle: Lifecycle, core: Core, mqtt_server: MqttServer) -> None:
        self._broker = broker
        self._lifecycle = lifecycle
        self._bind(core, mqtt_server)

    def _bind(self, core: Core, mqtt_server: MqttServer) -> None:
        """Serve the parts that the broker has built for its next start."""
        self._mqtt_server = mqtt_server
        self._options = websocket_options(core.config)
        self._log = LogLimiter(log, core.clock)
        core.access.add_unbound_listener(LISTENER)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "websocket":
            await self._serve_websocket(scope, receive, send)
        elif scope["type"] == "http":
            await refuse(scope, send, HttpError(426, HELP, [("Upgrade", "websocket")]))
        elif scope["type"] == "lifespan":
            await self._serve_lifespan(receive, send)
        else:
            raise ValueError(f"unsupported ASGI scope type {scope['type']!r}")

    async def _serve_lifespan(self, receive: Receive, send: Send) -> None:
        """Start and stop the broker, unless the program does. Only a server's top application gets this."""
        await receive()
        is_owner = self._lifecycle.current_loop() is None
        try:
            if is_owner:
                await self._broker.start()
        except Exception as error:  # the server would take an exception to mean that we have no lifespan
            await send({"type": "lifespan.startup.failed", "message": f"cannot start the broker: {error}"})
            return
        try:
            await send({"type": "lifespan.startup.complete"})
            await receive()
        finally:
            if is_owner:
                await self._broker.stop()
        await send({"type": "lifespan.shutdown.complete"})

    async def _serve_websocket(self, scope: Scope, receive: Receive, send: Send) -> None:
        if (await receive())["type"] != "websocket.connect":
            return
        peer = peer_of(scope)
        try:
            loop = self._broker_loop()
            subprotocol = check_handshake(scope, self._options)
        except HttpError as error:
            level = logging.WARNING if error.status in (403, 503) else logging.INFO
            self._report(level, error.status, peer.address, f"{error} ({error.detail})")
            await refuse(scope, send, error)
            return
        await send({"type": "websocket.accept", "subprotocol": subprotocol})
        if loop is asyncio.get_running_loop():
            websocket = AsgiWebSocket(receive, send, self._options)
            await websocket.serve(peer, self._mqtt_server.accept)
        else:
            websocket = AsgiWebSocket(in_this_loop(receive), in_this_loop(send), self._options)
            try:
                await await_in_loop(loop, websocket.serve(peer, self._mqtt_server.accept))
            except BrokerError:  # the broker's thread has ended
                return
        if websocket.violation:
            self._report(logging.INFO, "message", peer.address, websocket.violation)

    def _broker_loop(self) -> asyncio.AbstractEventLoop:
        """Return the loop of the running broker. Raise HttpError."""
        try:
            loop = self._lifecycle.current_loop()
        except BrokerError as error:
            raise HttpError(503, NOT_RUNNING, detail=str(error)) from None
        if loop is None or not self._mqtt_server.accepting:
            raise HttpError(503, NOT_RUNNING, detail="start it in the lifespan of the web application")
        return loop

    def _report(self, level: int, cause: object, address: str, why: str) -> None:
        self._log.log(level, cause, host_of(address), "refused %s in the ASGI application: %s", address, why)
