"""The timeouts of a connection, checked by the periodic sweep."""

from __future__ import annotations

from typing import Final

from broker.config import Limits
from broker.errors import KeepAliveTimeout, MqttError, NotAuthorized, ProtocolError, QuotaExceeded
from broker.mqtt.client import Client
from broker.mqtt.client_state import Phase
from broker.mqtt.output import NO_BACKPRESSURE
from broker.session import sending

KEEP_ALIVE_FACTOR: Final = 1.5  # [MQTT-3.1.2-22]
IDLE_RELEASE_SECONDS: Final = 1.0  # a client that is silent for this long releases its buffers
LOW_MEMORY_TIMEOUT_SECONDS: Final = 2.0  # replaces longer timeouts while memory is low


def check_deadlines(client: Client, limits: Limits, now: float) -> None:
    """Close the connection if one of its timeouts has passed."""
    if client.phase is Phase.CONNECTED:
        _check_connected(client, limits, now)
    elif not client.handler_running:
        _check_before_connack(client, limits, now - client.last_packet_at)
    client.output.resume_retained_feeds()
    timeout = limits.send_timeout
    session = client.session
    if session is not None and session.client is client and session.has_unsent():
        sending.send_pending(session)  # its messages may have waited for memory
    if client.memory_is_low and not (session and session.message_bytes):  # only QoS 0 waits, if anything
        timeout = min(timeout, LOW_MEMORY_TIMEOUT_SECONDS)
    output = client.output
    if output.blocked and session and session.backlog_bytes and session.context.flow.is_paused(session):
        output.backpressure.blocked_since = now  # a stage may be unable to read until its write returns
    if output.blocked and output.is_stalled(now, timeout, session.completed_count if session else 0):
        setting = "limits.send_timeout" if timeout == limits.send_timeout else "capacity.maximum_bytes"
        client.abort(MqttError(f"send timed out after {timeout:g} s: the client is not reading ({setting})"))
        client.interrupt()


def is_at_rest(client: Client) -> bool:
    """Return True if the client has no timeout but its Keep Alive, and no memory to release."""
    if client.phase is not Phase.CONNECTED or client.handler_running or client.session is None:
        return False
    if client.optional.partial_since is not None or client.output.backpressure is not NO_BACKPRESSURE:
        return False
    return client.session.is_at_rest and client.optional.put_off_close is None


def keep_alive_deadline(client: Client) -> float:
    return client.last_packet_at + KEEP_ALIVE_FACTOR * client.options.keep_alive


def _check_before_connack(client: Client, limits: Limits, age: float) -> None:
    """Close silently if CONNECT is late, or with 0x87 if an authentication exchange is."""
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
    partial_since = client.optional.partial_since
    put_off = client.optional.put_off_close
    silence = now - client.last_packet_at
    max_silence = KEEP_ALIVE_FACTOR * client.options.keep_alive
    if silence >= IDLE_RELEASE_SECONDS:
        client.release_idle_state()
    if max_silence and silence >= max_silence:
        client.end(KeepAliveTimeout(f"no packet for {max_silence:g} s (1.5 times the Keep Alive)"))
    elif put_off is not None and put_off.is_due(now):
        client.end(put_off.error)
    elif partial_since is not None and now - partial_since >= limits.partial_packet_timeout:
        client.end(ProtocolError("a packet was not completed in time (limits.partial_packet_timeout)"))
    elif (
        partial_since is not None
        and now - partial_since >= LOW_MEMORY_TIMEOUT_SECONDS
        and client.memory_is_low
    ):
        client.end(
            QuotaExceeded.at_limit("memory", "no memory for an unfinished packet (capacity.maximum_bytes)")
        )
