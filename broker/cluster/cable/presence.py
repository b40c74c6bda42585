"""Presence sets that include the connections of all nodes.

There is one shared record for each connection and topic. A node applies its own changes at once, and those of
other nodes when their records arrive. Each node derives the events for its own subscribers.
"""

from __future__ import annotations

import json
from contextlib import suppress
from typing import NamedTuple

from broker.cable.presence import Presence
from broker.cable.protocol import CommandError
from broker.cable.streams import CableStreams
from broker.cluster.cable.writer import RecordWriter
from broker.cluster.node import Node
from broker.cluster.records import Record
from broker.web.json_text import dump

KIND = "cablepresence"


class PresenceEntry(NamedTuple):
    """The value of a record, as a JSON array. Its name is the connection's digest, a space and the topic."""

    node_id: str
    presence_id: str
    record: str  # as in PresenceMember
    predecessor: str  # the digest of the connection that this one was restored from


class ClusterPresence(Presence):
    def __init__(self, node: Node, streams: CableStreams) -> None:
        super().__init__(streams)
        self._node = node
        self.writer = RecordWriter(node, node.shared, KIND)
        self._own: set[str] = set()  # the names of the entries that this node's connections have now
        node.shared.watch(KIND, self._on_record)

    def join(self, digest: str, topic_name: str, presence_id: str, info: str) -> None:
        super().join(digest, topic_name, presence_id, info)
        self._save(digest, topic_name)

    def restore(self, old_digest: str, digest: str, topic_name: str) -> None:
        member = self._joined.get(old_digest, {}).get(topic_name)
        if member is not None and topic_name not in self._joined.get(digest, ()):
            self._add(digest, topic_name, member)
            self._save(digest, topic_name, old_digest)
            if old_digest in self._deadlines:
                self.leave(old_digest, topic_name)

    def leave(self, digest: str, topic_name: str) -> None:
        if topic_name in self._joined.get(digest, ()):
            self._own.discard(f"{digest} {topic_name}")
            self.writer.delete(f"{digest} {topic_name}")
        super().leave(digest, topic_name)

    def _save(self, digest: str, topic_name: str, predecessor: str = "") -> None:
        member = self._joined.get(digest, {}).get(topic_name)
        if member is not None:
            entry = PresenceEntry(self._node.id, member.presence_id, member.record, predecessor)
            self._own.add(f"{digest} {topic_name}")
            self.writer.put(f"{digest} {topic_name}", dump(list(entry)).encode())

    def _on_record(self, record: Record) -> None:
        digest, _, topic_name = record.name.partition(" ")
        if not record.value:
            if record.name not in self._own:  # otherwise the connection has joined again meanwhile
                super().leave(digest, topic_name)
            return
        entry = PresenceEntry(*json.loads(record.value))
        member = self._joined.get(digest, {}).get(topic_name)
        is_known = member is not None and member.presence_id == entry.presence_id
        # An own record only sets the info, so that the last write wins on every node.
        if is_known or entry.node_id != self._node.id:
            if not is_known:
                super().leave(digest, topic_name)
            with suppress(CommandError):  # this node has no memory for it
                self._set(digest, topic_name, entry.presence_id, entry.record)
        if entry.predecessor in self._deadlines:
            self.leave(entry.predecessor, topic_name)

    def clear(self) -> None:
        super().clear()
        self._own.clear()

    def load(self) -> None:
        """Rebuild the sets from the shared records. No client may be connected."""
        self.clear()
        for record in sorted(self._node.shared.copy(KIND).values(), key=lambda each: each.sequence):
            self._on_record(record)

    def adopt_orphans(self) -> None:
        """Start `cable.presence_ttl` for the connections of nodes that are gone."""
        for name, record in self._node.shared.copy(KIND).items():
            digest = name.partition(" ")[0]
            node_id = PresenceEntry(*json.loads(record.value)).node_id
            if not self._node.members.is_live(node_id) and digest not in self._deadlines:
                self.connection_ended(digest)
