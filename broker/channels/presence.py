"""Shows registered connections to MQTT subscribers as retained messages."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any
from urllib.parse import quote

from broker.core.receipt import Receipt
from broker.core.source import SYS
from broker.core.state import Core
from broker.hook.eager import as_coroutine
from broker.packet.message import Message, as_message
from broker.runtime.unix_time import unix_time
from broker.web.json_text import dump

PREFIX = "$SYS/channels"


def role_level(role: str) -> str:
    """Return *role* as one topic level. Unprintable characters are encoded, as clients may refuse them."""
    return "".join(
        char if char.isprintable() and char not in "/+#%" else quote(char, safe="", errors="surrogatepass")
        for char in role
    )


class Presence:
    """Publishes joins and leaves if `channels.presence` is set."""

    def __init__(self, core: Core, spawn: Callable[[Coroutine[Any, Any, None]], object]) -> None:
        self._core = core
        self._spawn = spawn
        self._enabled = core.config.channels.presence

    async def start(self) -> None:
        """Delete the entries that a crash has left in the store."""
        chunks = await self._core.router.find_retained(f"{PREFIX}/+/+")
        for topic_name in [as_message(each).topic_name for chunk in chunks for each in chunk]:
            await self._core.publishing.publish(SYS, Message(topic_name, retain=True))

    def joined(self, role: str, connection_id: str) -> None:
        if self._enabled:
            since = int(unix_time(self._core.store_time) * 1000)
            self._publish(role, connection_id, dump({"role": role, "since": since}))

    def left(self, role: str, connection_id: str) -> None:
        if self._enabled:
            self._publish(role, connection_id, "")

    def _publish(self, role: str, connection_id: str, payload: str) -> None:
        message = Message(f"{PREFIX}/{role_level(role)}/{connection_id}", payload.encode(), retain=True)
        result = self._core.publishing.commit(SYS, message)
        if not isinstance(result, Receipt):
            self._spawn(as_coroutine(result))
