"""`Broker.handle_connection`: hands a pair of streams to the MQTT server, from any event loop."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any

from broker.core.state import Core
from broker.embedding.lifecycle import Lifecycle
from broker.errors import BrokerError
from broker.mqtt.server import MqttServer
from broker.runtime.threads import await_in_loop
from broker.transport.base import Connection
from broker.transport.streams import (
    LISTENER,
    StreamReader,
    StreamRelay,
    StreamWriter,
    close_stream,
    peer_of,
)


async def serve_streams(
    lifecycle: Lifecycle,
    core: Core,
    server: MqttServer,
    reader: StreamReader,
    writer: StreamWriter,
    address: str | tuple[Any, ...] | None,
) -> None:
    """Serve one connection, and close *writer* however that ends."""

    def accept(connection: Connection) -> None:
        if LISTENER not in core.access.unbound_listeners:
            core.access.add_unbound_listener(LISTENER)
        server.accept(connection)

    try:
        loop = lifecycle.current_loop()
        if loop is None or not loop.is_running() or not server.accepting:
            raise BrokerError("the broker is not running; start it before calling handle_connection")
        peer = peer_of(writer, address)
        crosses_threads = loop is not asyncio.get_running_loop()
        relay = StreamRelay(reader, writer, crosses_threads=crosses_threads)
        if crosses_threads:
            with suppress(BrokerError):  # the broker's thread has ended
                await await_in_loop(loop, relay.serve(peer, accept))
        else:
            await relay.serve(peer, accept)
    finally:
        await close_stream(writer)
    if relay.error is not None and not isinstance(relay.error, OSError | EOFError):
        raise relay.error
