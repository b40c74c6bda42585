"""Remote disconnects, stored as shared records.

A request alone would miss a node that is briefly cut off, and the sessions of a node that has died. A stored
session carries the sequence of the last revocation that its node had applied, so a later one invalidates it.
"""

from __future__ import annotations

import json
from collections import OrderedDict
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from broker.cable.sessions import Owner, Revocation, Session
from broker.cluster.errors import WriteConflict
from broker.cluster.node import Node
from broker.cluster.records import Record

KIND = "cablerevoked"
COMMAND = "cable_revoked"


class AppliedRevocation(NamedTuple):
    sequence: int
    applied_at: float
    closed: int  # connections on this node


class Revocations:
    def __init__(self, node: Node, apply: Callable[[Revocation, bool], int]) -> None:
        self._node = node
        self._apply = apply
        self._applied: OrderedDict[str, AppliedRevocation] = OrderedDict()  # by record name, oldest first
        self.sequence = 0  # of the last one applied
        node.shared.watch(KIND, self._on_record)
        node.on_command(COMMAND, self._count_closed)

    def load(self) -> None:
        """Start again from the shared records. No client may be connected."""
        self._applied.clear()
        self.sequence = 0
        for record in sorted(self._node.shared.copy(KIND).values(), key=lambda each: each.sequence):
            self._on_record(record)

    async def store(self, revocation: Revocation, reconnect: bool) -> None:
        value = json.dumps({"reconnect": reconnect}).encode()
        await self._node.shared.put(KIND, json.dumps(revocation), value)

    async def revoke(self, revocation: Revocation, reconnect: bool) -> int:
        """Store a revocation. Return the number of connections closed by the nodes that answer."""
        await self.store(revocation, reconnect)
        name = json.dumps(revocation).encode()
        answers = await self._node.ask_all(COMMAND, name)
        return int(await self._count_closed(name)) + sum(map(int, answers.values()))

    async def _count_closed(self, name: bytes) -> bytes:
        await self._node.shared.catch_up()
        applied = self._applied.get(name.decode())
        return b"%d" % (applied.closed if applied else 0)

    def _on_record(self, record: Record) -> None:
        previous = self._applied.get(record.name)
        if record.value and previous and previous.sequence == record.sequence:
            return
        self._applied.pop(record.name, None)
        if record.value:
            closed = self._apply(Revocation(*json.loads(record.name)), json.loads(record.value)["reconnect"])
            self._applied[record.name] = AppliedRevocation(record.sequence, self._node.core.clock(), closed)
            self.sequence = record.sequence

    def is_revoked(self, session: Session, after: int) -> bool:
        """Return True if a revocation with a sequence above *after* selects the session."""
        names = (json.dumps(Revocation(field, getattr(session, field))) for field in Owner._fields)
        return any(name in self._applied and self._applied[name].sequence > after for name in names)

    def has_older_than(self, moment: float) -> bool:
        return bool(self._applied) and next(iter(self._applied.values())).applied_at < moment

    async def delete_older_than(self, moment: float) -> None:
        while self.has_older_than(moment):
            name, applied = self._applied.popitem(last=False)
            with suppress(WriteConflict):  # it has just been renewed
                await self._node.shared.delete(KIND, name, applied.sequence)
