"""Recovers the shared messages that were on their way to a former member when its node died.

A node records each departure until it has passed those messages on. If it dies first, the other nodes read
them from the log. All nodes use the same append ID for a message, so it is passed on once.
"""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable
from typing import NamedTuple

from broker.cluster.entries import Entry
from broker.cluster.members import Members
from broker.cluster.records import SharedRecords
from broker.cluster.sequencer import Sequencer
from broker.cluster.sieve import Sieve
from broker.packet.message import Message

KIND = "departure"


class Departure(NamedTuple):
    node_id: str
    shared_filter: str
    member_id: str
    position: int  # the member was given the entries up to here


class Departures:
    """*pass_on* takes a filter, the former member's ID, a message and its position."""

    def __init__(
        self,
        shared: SharedRecords,
        nodes: Members,
        log: Sequencer,
        sync: Callable[[], Awaitable[None]],
        pass_on: Callable[[str, str, Message, int], None],
    ) -> None:
        self._shared = shared
        self._nodes = nodes
        self._log = log
        self._sync = sync
        self._pass_on = pass_on

    async def begin(self, departure: Departure) -> None:
        await self._shared.put(KIND, _name(departure), json.dumps(departure).encode())

    async def end(self, departure: Departure) -> None:
        await self._shared.delete(KIND, _name(departure))

    async def recover(self) -> None:
        """Finish the departures of the nodes that are no longer live."""
        recorded = (Departure(*json.loads(each.value)) for each in self._shared.copy(KIND).values())
        unfinished = [each for each in recorded if not self._nodes.is_live(each.node_id)]
        if not unfinished:
            return
        left_at = {(each.shared_filter, each.member_id): each.position for each in unfinished}

        def visit(entry: Entry) -> None:
            for shared_filter, member_id, node_id in entry.members:
                position = left_at.get((shared_filter, member_id))
                if position is not None and entry.position > position and not self._nodes.is_live(node_id):
                    self._pass_on(shared_filter, member_id, entry.message, entry.position)

        await self._sync()
        await self._log.catch_up()
        await self._log.replay(min(left_at.values()), Sieve(left_at.__contains__), visit)
        await self._log.flush()
        for departure in unfinished:
            await self.end(departure)


def _name(departure: Departure) -> str:
    return "\0".join(departure[:3])
