"""DISCONNECT, and the end of a client's read loop [MQTT5 3.14]."""

from __future__ import annotations

from collections.abc import Awaitable

from broker.core.state import Core
from broker.errors import DisconnectedByClient, ProtocolError
from broker.mqtt.client import Client
from broker.mqtt.session_lifecycle import clean_up_connection, maybe_await
from broker.packet.packets import Disconnect


def handle_disconnect(core: Core, client: Client, packet: Disconnect) -> None:
    """DISCONNECT from a client [MQTT5 3.14.4]: only 0x00 deletes the will."""
    session = client.session
    interval = packet.properties.get("session_expiry_interval")
    if interval is not None and session is not None:
        if interval and not client.options.session_expiry_interval:
            raise ProtocolError("DISCONNECT sets a Session Expiry Interval that CONNECT left at 0")
        session.expiry_interval = min(interval, core.config.limits.session_expiry_interval)
    text = "DISCONNECT by the client"
    if packet.properties:
        said = [packet.properties.get("reason_string"), packet.properties.get("user_property")]
        text = " ".join(str(part) for part in [text, *said] if part)
    client.close_reason = DisconnectedByClient(text, packet.reason_code)
    client.flush_and_close()


async def serve_client(core: Core, client: Client, data: bytes) -> bool:
    """Read *data* and what else there is: True. At the end of the connection also remove the last trace
    of it: False.
    """
    stays = False
    try:
        stays = await client.run(data)
    finally:
        if not stays:
            await maybe_await(clean_up_connection(core, client))
    return stays


def handle_empty_disconnect(core: Core, client: Client) -> Awaitable[None] | None:
    """*client*, which nobody serves, has sent DISCONNECT and nothing else: as `serve_client` does it."""
    handle_disconnect(core, client, Disconnect())
    client.end_reading()
    return clean_up_connection(core, client)
