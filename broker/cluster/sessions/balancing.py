"""Moves offline sessions to a node that has more memory left. Connected clients choose their own node."""

from __future__ import annotations

import asyncio
import heapq

from broker.cluster.node import Node
from broker.cluster.sessions.claims import Claims
from broker.runtime.timing import sleep
from broker.session.session import Session

# Shares of a node's memory budget.
MIN_FILL = 1 / 4
MIN_DIFFERENCE = 1 / 8
MAX_STEP = 1 / 16  # other nodes may be sending sessions to the same one

SESSIONS_PER_STEP = 1000
CONCURRENT_MOVES = 16
IDLE_SECONDS = 5.0  # after a step that has moved nothing


async def balance_sessions(node: Node, claims: Claims) -> None:
    """Run until cancelled."""
    members = node.members
    while True:
        await sleep(1.5 * members.renewal_seconds)  # the records of the nodes now show the last step
        if not node.is_available:
            continue
        target = min(members.live(), key=members.memory_fill, default=node.id)
        budget = node.core.budget
        fill = budget.used / budget.maximum
        difference = fill - members.memory_fill(target)
        if target == node.id or fill < MIN_FILL or difference < MIN_DIFFERENCE:
            continue
        smaller_budget = min(budget.maximum, members.memory_budget(target))
        sessions = _choose(node, claims, difference / 2 * smaller_budget, MAX_STEP * smaller_budget)
        moved = 0
        for start in range(0, len(sessions), CONCURRENT_MOVES):
            step = sessions[start : start + CONCURRENT_MOVES]
            results = await asyncio.gather(*(claims.hand_over(each, target) for each in step))
            moved += sum(results)
            if not any(results):
                break
        if not moved:
            await sleep(IDLE_SECONDS)


def _choose(node: Node, claims: Claims, maximum_bytes: float, step_bytes: float) -> list[Session]:
    """Return the largest sessions that fit *maximum_bytes* together, but no more than make *step_bytes*."""
    movable = (each for each in node.core.sessions if claims.may_move(each) and _size(each) <= maximum_bytes)
    chosen = []
    total = 0
    for session in heapq.nlargest(SESSIONS_PER_STEP, movable, key=_size):
        if total < step_bytes and total + _size(session) <= maximum_bytes:
            chosen.append(session)
            total += _size(session)
    return chosen


def _size(session: Session) -> int:
    return session.message_bytes + session.fixed_bytes
