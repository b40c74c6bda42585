"""Enforce `limits.maximum_payload_size`. As a hook, the check costs nothing unless the limit is set."""

from __future__ import annotations

from broker.errors import NotAuthorized
from broker.hook.base import ClientInfo, HookBase
from broker.packet.message import Message


class PayloadLimit(HookBase):
    def __init__(self, maximum: int) -> None:
        self._maximum = maximum

    def on_publish_received(self, client: ClientInfo, message: Message) -> Message:
        if len(message.payload) > self._maximum:
            # PUBACK has no code for size, and a quota error would make the client try again.
            raise NotAuthorized(
                f"the payload is larger than {self._maximum} bytes (limits.maximum_payload_size)",
                reason_string="the payload is too large",
            )
        return message
