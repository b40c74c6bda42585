"""Copies of messages that are kept for an operator: dead letters, and those that a bridge sets aside."""

from __future__ import annotations

from broker.packet.message import Message


def without_expiry(message: Message) -> Message:
    """Return a copy that never expires, because the operator decides whether it is still of use."""
    properties = dict(message.properties)
    properties.pop("message_expiry_interval", None)
    return message.with_(properties=properties, expires_at=None)
