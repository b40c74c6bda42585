"""The part of `Broker` that the admin API calls."""

from __future__ import annotations

from typing import Protocol


class Controls(Protocol):
    @property
    def addresses(self) -> list[str]: ...

    async def publish(self, topic_name: str, payload: bytes, *, qos: int, retain: bool) -> int: ...

    async def disconnect(self, client_id: str) -> bool: ...

    async def delete_session(self, client_id: str) -> bool: ...

    async def reload(self) -> object: ...
