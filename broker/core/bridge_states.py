"""Resets the `local_state_topic` that a bridge has left at 1, even if the broker no longer has bridges."""

from __future__ import annotations

from broker.core.receipt import Receipt
from broker.core.service import Service
from broker.core.source import SYS, Source
from broker.core.state import Core
from broker.packet.message import Message

NOTE_PREFIX = "$bridge-up/"


async def publish_bridge_state(core: Core, source: Source, topic_name: str, *, is_connected: bool) -> None:
    """Publish the state, and keep a note for as long as it is 1."""
    message = Message(topic_name, b"1" if is_connected else b"0", 1, core.config.limits.retain_available)
    if is_connected:
        core.notes.put(NOTE_PREFIX + topic_name, b"1")
    result = core.publishing.commit(source, message)
    if not isinstance(result, Receipt):
        await result
    if not is_connected:
        core.notes.delete(NOTE_PREFIX + topic_name)


class BridgeStates(Service):
    """Starts right after the bridges, which have then reset their own topics and are not connected yet."""

    def __init__(self, core: Core) -> None:
        self._core = core

    async def start(self) -> None:
        for key, _ in self._core.notes.items_with_prefix(NOTE_PREFIX):
            await publish_bridge_state(self._core, SYS, key.removeprefix(NOTE_PREFIX), is_connected=False)
