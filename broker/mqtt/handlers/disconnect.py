"""DISCONNECT, and the end of a client's read loop [MQTT5 3.14]."""

from __future__ import annotations

from broker.errors import DisconnectedByClient, ProtocolError
from broker.mqtt.client import Client
from broker.mqtt.client_state import Pause
from broker.mqtt.input import read_loop
from broker.mqtt.session_lifecycle import clean_up_connection
from broker.mqtt.state import MqttState
from broker.packet.packets import Disconnect


def handle_disconnect(core: MqttState, client: Client, packet: Disconnect) -> None:
    """Close the connection. Only Reason Code 0x00 discards the will [MQTT5 3.14.4]."""
    session = client.session
    interval = packet.properties.get("session_expiry_interval")
    if interval is not None and session is not None:
        if interval and not client.options.session_expiry_interval:
            raise ProtocolError("DISCONNECT sets a Session Expiry Interval that CONNECT left at 0")
        session.expiry_interval = min(interval, core.config.limits.session_expiry_interval)
    text = "DISCONNECT by the client"
    if packet.properties:
        details = [packet.properties.get("reason_string"), packet.properties.get("user_property")]
        text = " ".join(str(part) for part in [text, *details] if part)
    client.close_reason = DisconnectedByClient(text, packet.reason_code)
    client.flush_and_close()


async def serve_client(core: MqttState, client: Client, pause: Pause | None) -> bool:
    """Run the read loop. If the connection has ended, clean up and return False."""
    is_open = False
    reading = read_loop(client, pause)
    del pause  # it would keep the bytes of the first read for as long as the client is busy
    try:
        is_open = await reading
    finally:
        if not is_open:
            await clean_up_connection(core, client)
    return is_open
