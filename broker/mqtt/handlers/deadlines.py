"""The time-outs of connections: one sweep looks at all of them."""

from __future__ import annotations

from broker.config import Limits
from broker.errors import KeepAliveTimeout, MqttError, NotAuthorized, ProtocolError, QuotaExceeded
from broker.mqtt.client import Client, Phase

IDLE_RELEASE_SECONDS = 1.0  # seconds without a packet, after which a client gives back what it has no use for
LOW_MEMORY_TIMEOUT_SECONDS = 2.0  # seconds for the rest of a packet, or for a socket, when memory is short


def check_deadlines(client: Client, limits: Limits, now: float) -> None:
    """End the connection of *client* if one of its time-outs has passed."""
    if client.phase is Phase.CONNECTED:
        _check_connected(client, limits, now)
    elif not client.handler_running:
        _check_early(client, limits, now - client.last_packet_at)
    client.resume_retained_feeds()
    patience = limits.send_timeout
    session = client.session
    if client.memory_is_low and not (session and session.message_bytes):  # only QoS 0 waits, if anything
        patience = min(patience, LOW_MEMORY_TIMEOUT_SECONDS)
    if client.blocked and client.is_stalled(now, patience, session.completed_count if session else 0):
        setting = "limits.send_timeout" if patience == limits.send_timeout else "capacity.maximum_bytes"
        client.abort(MqttError(f"send timed out after {patience:g} s: the client is not reading ({setting})"))
        client.cancel()


def _check_early(client: Client, limits: Limits, age: float) -> None:
    """Before CONNACK: a silent close, or 0x87 in the middle of an authentication exchange [B02]."""
    if client.phase is Phase.NEW and (
        age >= limits.connect_timeout or (age >= LOW_MEMORY_TIMEOUT_SECONDS and client.memory_is_low)
    ):
        setting = "limits.connect_timeout" if age >= limits.connect_timeout else "capacity.maximum_bytes"
        client.refuse_connect(MqttError(f"no complete CONNECT in time ({setting})"))
        client.cancel()
    elif client.phase is Phase.AUTHENTICATING and age >= limits.authentication_timeout:
        client.refuse_connect(NotAuthorized("authentication took too long (limits.authentication_timeout)"))
        client.cancel()


def _check_connected(client: Client, limits: Limits, now: float) -> None:
    if client.handler_running:
        return
    begun = client.optional.partial_since
    silence, most = now - client.last_packet_at, 1.5 * client.options.keep_alive
    if silence >= IDLE_RELEASE_SECONDS:
        client.release_idle_state()
    if most and silence >= most:
        client.end(KeepAliveTimeout(f"no packet for {most:g} s (1.5 times the Keep Alive)"))
    elif begun is not None and now - begun >= limits.partial_packet_timeout:
        client.end(ProtocolError("a packet was not completed in time (limits.partial_packet_timeout)"))
    elif begun is not None and now - begun >= LOW_MEMORY_TIMEOUT_SECONDS and client.memory_is_low:
        client.end(QuotaExceeded("no memory for an unfinished packet (capacity.maximum_bytes)"))
