"""Cable sessions that a client can restore on any node.

Each node keeps and expires its own sessions, and copies them to NATS. A restore reads that copy and creates a
new session, so nodes never compete for a record. A record is the node's id, the sequence of its last
revocation and the session's JSON, separated by spaces.
"""

from __future__ import annotations

import json
from dataclasses import dataclass

from broker.cable.sessions import NOTES_OWNER, Revocation, Session, Sessions
from broker.cluster.cable.revocations import Revocations
from broker.cluster.cable.writer import RecordWriter
from broker.cluster.node import Node
from broker.runtime.diagnostics import LogLimiter
from broker.store.notes import ScopedNotes

KIND = "cablesession"


@dataclass(kw_only=True)
class RemoteSession(Session):
    last_revocation: int


class CopiedNotes(ScopedNotes):
    """Notes in memory whose changes are also written to NATS."""

    def __init__(self, node: Node, revocations: Revocations, writer: RecordWriter) -> None:
        super().__init__(node.core.notes, NOTES_OWNER)
        self._node = node
        self._revocations = revocations
        self._writer = writer

    @property
    def durable(self) -> bool:
        return True

    def put(self, key: str, value: bytes) -> None:
        super().put(key, value)
        self._writer.put(key, b"%b %d %b" % (self._node.id.encode(), self._revocations.sequence, value))

    def delete(self, key: str) -> None:
        super().delete(key)
        self._writer.delete(key)


class ClusterSessions(Sessions):
    def __init__(self, node: Node, log: LogLimiter, revocations: Revocations) -> None:
        self.writer = RecordWriter(node, node.records, KIND)
        super().__init__(node.core, log, CopiedNotes(node, revocations, self.writer))
        self._node = node
        self._revocations = revocations

    async def find(self, sid: str) -> Session | None:
        session = await super().find(sid)
        if session is None and self._ttl:
            record = await self._node.records.get(KIND, self._key(sid))
            if record.value and not record.value.startswith(self._node.id.encode()):
                await self._node.shared.catch_up()  # with revocations and presence
                _, last_revocation, text = record.value.split(b" ", 2)
                session = RemoteSession(**json.loads(text), last_revocation=int(last_revocation))
            else:  # memory decides about this node's own records, which it may just have adopted or deleted
                session = await super().find(sid)
        return session if session is not None and self.is_valid(sid, session) else None

    def is_valid(self, sid: str, session: Session) -> bool:
        if self._has_expired(session):
            return False
        if isinstance(session, RemoteSession):
            return not self._revocations.is_revoked(session, session.last_revocation)
        return super().is_valid(sid, session)

    def _has_expired(self, session: Session) -> bool:
        return session.ended_at is not None and session.ended_at + self._ttl <= self._core.store_time.now()

    def revoke_lineage(self, lineage: str) -> None:
        if lineage in self._lineages:
            self._node.spawn(self._revocations.store(Revocation("lineage", lineage), True))
        self.revoke_local_lineage(lineage)

    def revoke_local_lineage(self, lineage: str) -> None:
        super().revoke_lineage(lineage)

    async def adopt_orphans(self) -> None:
        """Take over the expiry of sessions whose node is gone. Those that were open count as ended now."""
        node = self._node
        checked = set()
        async for key, value, _ in node.records.scan(KIND):
            node_id, last_revocation, text = value.decode().split(" ", 2)
            if node_id not in checked:  # it may have only just joined
                await node.shared.catch_up()
                checked.add(node_id)
            if node.members.is_live(node_id) or key in self._ended:
                continue
            session = Session(**json.loads(text))
            if self._has_expired(session) or self._revocations.is_revoked(session, int(last_revocation)):
                self.writer.delete(key)
            else:
                self._keep(key, session, session.ended_at or self._core.store_time.now())

    def clear(self) -> None:
        """Forget the sessions, which must all have ended. Their records stay for another node to adopt."""
        for key in tuple(self._ended):
            self._delete(key)
        self.writer.discard()
