"""Chooses how many QoS 1 and 2 messages a client may leave unacknowledged, and explains that window."""

from __future__ import annotations

from broker.config import Limits
from broker.config.limits import SMALL_CLIENT_WINDOW
from broker.core.state import Core
from broker.mqtt.client import Client
from broker.packet.packets import Connect


def has_default_window(packet: Connect) -> bool:
    """Return True if `limits.default_receive_maximum` applies.

    A bridge in MQTT 3 cannot name a Receive Maximum either, but it says that it is no small client.
    """
    return "receive_maximum" not in packet.properties and not packet.bridge


def choose_window(limits: Limits, packet: Connect) -> int:
    """Return the window for a new connection [MQTT5 4.9]."""
    if has_default_window(packet):
        return min(limits.default_receive_maximum, limits.outbound_receive_maximum)
    asked: int = packet.properties.get("receive_maximum", 65535)
    return min(asked, limits.outbound_receive_maximum)


def largest_window(core: Core, client: Client) -> int:
    """Return the size to which a default window may grow, or 0 for any other window."""
    return int(core.config.limits.outbound_receive_maximum) if client.options.has_default_window else 0


def count_flooding(client: Client) -> int:
    """Return the number of unacknowledged messages if a small default window would have had fewer, or 0."""
    session = client.session
    if session is None or session.inflight.used_slots <= SMALL_CLIENT_WINDOW:
        return 0
    return session.inflight.used_slots if client.options.has_default_window else 0


def describe_full_window(core: Core, client_id: str) -> str:
    """Return a clause to append to a report, if the client has filled a window that it did not choose."""
    client = core.access.find(client_id)
    if not isinstance(client, Client) or client.session is None or not client.options.has_default_window:
        return ""
    inflight = client.session.inflight
    limits = core.config.limits
    if client.session.free_qos2_slots <= 0 and inflight.qos2_count < limits.outbound_receive_maximum:
        return (
            f"; it has {inflight.qos2_count} unfinished QoS 2 messages, the limit for MQTT 3 "
            "(limits.outbound_receive_maximum, or max_inflight_messages in a mosquitto.conf)"
        )
    if inflight.used_slots < inflight.window:
        return ""
    is_capped = inflight.window >= limits.outbound_receive_maximum
    setting = "outbound_receive_maximum" if is_capped else "default_receive_maximum"
    return (
        "; its window of unacknowledged messages is full "
        f"(limits.{setting} = {getattr(limits, setting)}, or max_inflight_messages in a mosquitto.conf)"
    )
