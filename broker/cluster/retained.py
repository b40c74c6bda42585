"""Keeps the retained messages of all nodes the same: each node applies the log's entries with the flag KEEP.

A node stores its own messages at once, so that its clients and its program see them and its quota counts
them. Until such a message has passed through the log, the log's value for its topic is kept aside. All nodes
therefore end with the message that the log has last, and a snapshot contains only what the log has.
"""

from __future__ import annotations

from collections.abc import Iterator

from broker.cluster.retained_store import EntryStore
from broker.cluster.snapshot import Changes
from broker.core.state import Core

LOCAL_PREFIX = "$SYS/"  # these messages belong to one node
ENTRY_OVERHEAD_BYTES = 64  # about what a header and a ClientID take


class RetainedMessages:
    def __init__(self, core: Core) -> None:
        assert isinstance(core.retained, EntryStore)
        self._store = core.retained
        self._clock = core.clock
        self._own: dict[str, bytes] = {}  # the latest entry of each topic that is on its way to the log
        self._logged: dict[str, bytes] = {}  # what the log has for those topics
        self.changed_at = 0  # the sequence of the latest batch that changed a message

    def reset(self) -> None:
        """Forget the cluster's messages. They are loaded again when the node joins."""
        for topic_name in self._topic_names():
            self._store.delete(topic_name)
        self._store.begin_log()
        self._own.clear()
        self._logged.clear()
        self.changed_at = 0

    def _topic_names(self) -> list[str]:
        return [name for name in self._store.topic_names() if not name.startswith(LOCAL_PREFIX)]

    @property
    def size(self) -> int:
        """The approximate bytes of a snapshot."""
        return self._store.size + len(self._store) * ENTRY_OVERHEAD_BYTES

    def bytes_aside(self) -> int:
        """Return the size of the log's values that this node's own messages are about to replace."""
        return sum(map(len, self._logged.values()))

    def log_sequence(self, topic_name: str) -> int:
        return self._store.log_sequence(topic_name)

    def apply(self, changes: Changes, sequence: int) -> None:
        """Store entries of the log, or of a snapshot if *sequence* is 0."""
        self.changed_at = sequence
        self._store.advance_log(sequence)
        if own := self._own:
            self._logged.update([change for change in changes if change[0] in own])
            changes = [change for change in changes if change[0] not in own]
        self._store.put_entries(changes, self._clock())

    def put_own(self, topic_name: str, entry: bytes, next_sequence: int) -> None:
        """Store an entry that this node is about to append. Pass it to `settle` when its batch is applied."""
        self._store.advance_log(next_sequence)
        if topic_name not in self._own:
            self._logged[topic_name] = self._store.get_entry(topic_name)
        self._own[topic_name] = entry
        self._store.put_entries(((topic_name, entry),), self._clock())

    def settle(self, changes: Changes) -> None:
        """Return to the log's values. They differ after a later message, or if NATS ignored a repeat."""
        corrections = []
        for topic_name, entry in changes:
            if self._own.get(topic_name) is entry:
                del self._own[topic_name]
                logged = self._logged.pop(topic_name)
                if logged != entry:
                    corrections.append((topic_name, logged))
        self._store.put_entries(corrections, self._clock())

    def entries(self) -> Iterator[bytes]:
        """Yield the log's entry for each topic. The messages may change meanwhile."""
        deleted_here = [name for name in self._logged if not self._store.has_topic(name)]
        for topic_name in self._topic_names() + deleted_here:
            logged = self._logged.get(topic_name)
            yield self._store.get_entry(topic_name) if logged is None else logged
