"""Keeps the will of a lost node's client from marking a device as offline that has since returned.

Such a will is published only after the lease. A device that returns with the same ClientID publishes it
before its CONNACK. One that gets a new ClientID each time has usually retained its new state by then.
"""

from __future__ import annotations

import asyncio
import logging
import struct

from broker.cluster.entries import INDEX_BITS
from broker.cluster.node import Node
from broker.cluster.sessions.format import RECORD_KIND, Head, Kind, apply_changes, decode_message
from broker.cluster.sessions.pages import CONCURRENT_PAGES, read_changes
from broker.packet.message import Message
from broker.runtime.diagnostics import quote
from broker.session.session import Session

log = logging.getLogger("broker.cluster")


class LateWills:
    def __init__(self, node: Node) -> None:
        self._node = node
        self._page_slots = asyncio.Semaphore(CONCURRENT_PAGES)

    async def revise(self, session: Session, will: Message, lost_at: int) -> Message | None:
        """Return what to publish for a will whose node fell silent at the log position *lost_at*."""
        node = self._node
        if not will.retain:
            return will
        current = node.core.retained.get(will.topic_name, node.core.clock())
        if current is None or current.client_id == session.client_id:
            return will
        if await self._has_same_will(current.client_id, will):
            text = "session %s: dropped its will, because %s is connected with the same one"
            log.info(text, quote(session.client_id), quote(current.client_id))
            return None
        is_outdated = node.log.retained.log_sequence(will.topic_name) > lost_at >> INDEX_BITS
        return will.with_(retain=False) if is_outdated else will

    async def _has_same_will(self, client_id: str, will: Message) -> bool:
        """Return True if the client is connected, and its will has the topic and payload of *will*."""
        node = self._node
        record = await node.records.get(RECORD_KIND, client_id)
        try:
            head = Head.decode(record.value)
            if not (head.connected and head.will_id and node.members.is_live(head.owner)) or head.loading:
                return False
            items = apply_changes((await read_changes(node, head, self._page_slots))[-1])
            other = decode_message(items[Kind.WILL][""], 0.0)
        except (LookupError, ValueError, struct.error):  # it has no record, or the record has just changed
            return False
        return other.topic_name == will.topic_name and other.payload == will.payload
