"""The Will Message stored with a session, and when it is due."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from broker.packet.message import Message, travelling
from broker.packet.packets import Connect

if TYPE_CHECKING:
    from broker.session.session import Session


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


def set_will(session: Session, will: PendingWill | None) -> PendingWill | None:
    """Replace the will, update the budget and return the previous will. Call `save` to store it."""
    if will is None and session.will is None and session.optional.will_client_info is None:
        return None
    optional = session.ensure_optional()
    previous = optional.will
    optional.will = will
    growth = 0 if previous is None else -previous.message.size
    if will is None:
        optional.will_client_info = None
    else:
        growth += will.message.size
    session.reserve_fixed_bytes(growth)
    session.watch_client()
    return previous


def set_will_due(session: Session, will_due: float) -> None:
    if will_due != session.will_due:
        session.ensure_optional().will_due = will_due


def set_will_client_info(session: Session, info: object) -> None:
    if info is not session.optional.will_client_info:
        session.ensure_optional().will_client_info = info
