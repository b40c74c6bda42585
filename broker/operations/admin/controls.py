"""The part of `Broker` that the admin API calls."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

from broker.packet.message import Message

if TYPE_CHECKING:
    from broker.operations.reloading import ReloadResult


class Controls(Protocol):
    @property
    def addresses(self) -> list[str]: ...

    async def publish(self, topic_name: str, payload: bytes, *, qos: int, retain: bool) -> int: ...

    async def list_retained(self, topic_filter: str) -> list[Message]: ...

    async def get_retained(self, topic_name: str) -> Message | None: ...

    async def delete_retained(self, topic_name: str) -> bool: ...

    async def reload(self) -> ReloadResult: ...
