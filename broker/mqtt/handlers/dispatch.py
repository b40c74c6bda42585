"""Passes each packet to its handler, if the connection's phase allows the packet."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, Final

from broker.errors import ProtocolError
from broker.mqtt.client import Client
from broker.mqtt.client_state import Phase
from broker.mqtt.handlers.acks import handle_puback, handle_pubcomp, handle_pubrec, handle_pubrel
from broker.mqtt.handlers.auth import handle_auth
from broker.mqtt.handlers.connect import handle_connect
from broker.mqtt.handlers.disconnect import handle_disconnect
from broker.mqtt.handlers.publish import handle_publish
from broker.mqtt.handlers.subscribe import handle_subscribe, handle_unsubscribe
from broker.mqtt.state import MqttState
from broker.packet.packets import (
    Auth,
    Connect,
    Disconnect,
    Packet,
    Pingreq,
    Pingresp,
    Puback,
    Pubcomp,
    Publish,
    Pubrec,
    Pubrel,
    Subscribe,
    Unsubscribe,
)

Handler = Callable[[MqttState, Client, Any], Awaitable[None] | None]
CONNECTED: Final = Phase.CONNECTED


def handle_pingreq(core: MqttState, client: Client, packet: Pingreq) -> None:
    """Reply with PINGRESP [MQTT-3.12.4-1]."""
    client.send(Pingresp())


# The reader has refused every other type.
HANDLERS: Final[dict[type, Handler]] = {
    Publish: handle_publish,
    Puback: handle_puback,
    Pubrec: handle_pubrec,
    Pubrel: handle_pubrel,
    Pubcomp: handle_pubcomp,
    Subscribe: handle_subscribe,
    Unsubscribe: handle_unsubscribe,
    Pingreq: handle_pingreq,
    Connect: handle_connect,
    Disconnect: handle_disconnect,
    Auth: handle_auth,
}

# The packets that a client may send before it is accepted [MQTT-3.1.0-1, MQTT-3.1.2-30].
ALLOWED_BEFORE_CONNACK: Final = {Phase.NEW: (Connect,), Phase.AUTHENTICATING: (Auth, Disconnect)}


def make_dispatcher(core: MqttState) -> Callable[[Client, Packet], Awaitable[None] | None]:
    """Return the function that a Client calls with each packet. The client awaits any result."""

    def dispatch(client: Client, packet: Packet) -> Awaitable[None] | None:
        if client.phase is not CONNECTED and not isinstance(
            packet, ALLOWED_BEFORE_CONNACK.get(client.phase, ())
        ):
            raise ProtocolError(f"{type(packet).__name__} before the connection was accepted")
        return HANDLERS[type(packet)](core, client, packet)

    return dispatch
