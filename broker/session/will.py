"""The Will Message stored with a session, and when it is due."""

from __future__ import annotations

from dataclasses import dataclass

from broker.packet.message import Message, travelling
from broker.packet.packets import Connect


@dataclass(slots=True)
class PendingWill:
    """An unpublished will. *delay* is the Will Delay Interval in seconds, which is 0 for MQTT 3."""

    message: Message
    delay: int = 0


def will_from_connect(packet: Connect) -> PendingWill | None:
    """Return the packet's will, if any. Its message expiry starts only when it is published."""
    will = packet.will
    if will is None:
        return None
    delay = will.properties.get("will_delay_interval", 0)
    message = Message(
        topic_name=will.topic_name,
        payload=will.payload,
        qos=will.qos,
        retain=will.retain,
        properties=travelling(will.properties),
        client_id=packet.client_id,
    )
    return PendingWill(message, delay)


def will_deadline(will: PendingWill, disconnected_at: float, session_expires_at: float) -> float:
    """Return the time to publish the will: after its delay, or when the session expires if sooner."""
    return min(disconnected_at + will.delay, session_expires_at)
