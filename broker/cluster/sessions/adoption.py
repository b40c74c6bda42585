"""Divides the sessions of dead nodes among the live ones.

An offline session goes to a node that has room. If none has, it waits for one to join, as happens when all
nodes restart. Its new messages are safe in the log meanwhile. After that, nodes take more, but never so
much that they would have to refuse clients. While a session waits, only its own client finds it.
"""

from __future__ import annotations

import asyncio
import logging
import zlib
from collections import deque

from broker.cluster.entries import INDEX_BITS
from broker.cluster.errors import Fenced
from broker.cluster.node import Node
from broker.cluster.sessions.claims import Claims
from broker.cluster.sessions.format import RECORD_KIND, Head
from broker.cluster.sessions.payloads import MIN_PAYLOAD_BYTES
from broker.runtime.diagnostics import LogLimiter, quote
from broker.runtime.timing import monotonic, sleep

log = logging.getLogger("broker.cluster")

SESSIONS_PER_STEP = 5000  # each has a task
# Memory for each byte of a record. Short wildcard filters come near this; messages need about one.
MAX_EXPANSION = 100
MAX_FILTER_BYTES = 32 << 10  # about a thousand subscriptions
RESCAN_SECONDS = 1.0
MAX_FILL = 1 / 2  # of the memory budget; offline backlogs stop growing at five eighths
MAX_LATE_FILL = 3 / 4  # once the wait is over
MAX_WAIT_SECONDS = 60.0
SESSION_BYTES = 2048  # about the memory of an empty session


class Adoption:
    def __init__(self, node: Node, claims: Claims, node_died: asyncio.Event) -> None:
        self._node = node
        self._claims = claims
        self._node_died = node_died
        self._wait_until: float | None = None  # set once sessions have begun to wait for room
        self._log = LogLimiter(log, monotonic)

    async def run(self) -> None:
        """Run until cancelled. A dead node's record holds its checkpoint, so it is deleted last."""
        while True:
            self._node_died.clear()
            if not self._node.members.dead():
                self._wait_until = None
                self._node.waiting_sessions = 0
                await self._node_died.wait()
                continue
            try:
                if await self._adopt_share():
                    continue
            except Fenced:
                raise
            except Exception:
                log.exception("cannot adopt the sessions of a dead node")
            await sleep(RESCAN_SECONDS)

    async def _adopt_share(self) -> bool:
        """Take this node's share. Return True if no session was left for any node."""
        node = self._node
        dead = list(node.members.dead())
        orphans = await _find_orphans(node)
        if not orphans:
            await node.groups.settle()
            for node_id in dead:
                await node.members.forget(node_id)
            await node.shared.catch_up()
            return True
        live = node.members.live()
        fill = await self._allowed_fill() if any(orphans.values()) else MAX_FILL
        with_room = self._nodes_below(fill)
        node.waiting_sessions = 0 if with_room else sum(map(bool, orphans.values()))
        share = {}
        for client_id, size in orphans.items():
            candidates = with_room if size else live
            if candidates and candidates[zlib.crc32(client_id.encode()) % len(candidates)] == node.id:
                share[client_id] = size
        urgent = [client_id for client_id, size in share.items() if not size]
        for start in range(0, len(urgent), SESSIONS_PER_STEP):
            await self._claims.adopt(urgent[start : start + SESSIONS_PER_STEP])
        await self._adopt_up_to(fill, deque(each for each in share.items() if each[1]))
        if not with_room and all(orphans.values()):
            await self._wait_for_room(len(orphans))
        return False

    async def _adopt_up_to(self, fill: float, waiting: deque[tuple[str, int]]) -> None:
        """Take sessions in steps that fit even at their largest, and measure the room after each."""
        budget = self._node.core.budget
        while waiting and (room := fill * budget.maximum - budget.used) > 0:
            step: list[str] = []
            while waiting and room > 0 and len(step) < SESSIONS_PER_STEP:
                client_id, size = waiting.popleft()
                step.append(client_id)
                room -= size
            await self._claims.adopt(step)

    async def _wait_for_room(self, count: int) -> None:
        """Return when a node has room, or another has died."""
        while not self._node_died.is_set():
            fill = await self._allowed_fill()
            if self._nodes_below(fill):
                return
            if fill == MAX_LATE_FILL:
                text = (
                    "no node has room for %d offline sessions, which lose messages once the log has "
                    "discarded them; add a node, delete sessions or raise capacity.maximum_bytes"
                )
                self._log.log(logging.ERROR, "room", "", text, count)
            await sleep(RESCAN_SECONDS)

    async def _allowed_fill(self) -> float:
        return MAX_FILL if self._nodes_below(MAX_FILL) or await self._may_wait() else MAX_LATE_FILL

    def _nodes_below(self, fill: float) -> list[str]:
        members = self._node.members
        return [node_id for node_id in members.live() if members.memory_fill(node_id) < fill]

    async def _may_wait(self) -> bool:
        """Return False after a while, or once the log is halfway to discarding what the sessions need."""
        node = self._node
        if self._wait_until is None:
            self._wait_until = monotonic() + MAX_WAIT_SECONDS
            log.warning(
                "no node has room for the offline sessions of a former node; they wait up to %g s for "
                "another node to start (capacity.maximum_bytes)",
                MAX_WAIT_SECONDS,
            )
        if monotonic() > self._wait_until:
            return False
        bounds = await node.streams.log.bounds()
        checkpoints = [each["checkpoint"] for each in node.members.describe() if each["state"] != "live"]
        unsaved = bounds.last - (min(checkpoints, default=0) >> INDEX_BITS)
        needed_share = min(1, unsaved / max(1, bounds.last + 1 - bounds.first))
        return needed_share * bounds.size < node.settings.log_bytes / 2


async def _find_orphans(node: Node) -> dict[str, int]:
    """Return the ClientIDs without a live owner, each with the most memory it may need, or 0 if urgent."""
    found = {}
    async for record in node.records.scan(RECORD_KIND, skips_newer=True):  # live nodes write those
        try:
            head = Head.decode(record.value)
        except ValueError as error:
            log.error("cannot read session %s: %s", quote(record.name), error)
            continue
        if not node.members.is_live(head.owner):
            is_urgent = head.connected or head.loading or head.will_id
            size = 0 if is_urgent else _largest_size(head)
            found[record.name] = (head.owner, size)
    await node.shared.catch_up()  # an unknown owner may have just joined
    return {client_id: size for client_id, (owner, size) in found.items() if not node.members.is_live(owner)}


def _largest_size(head: Head) -> int:
    """A record does not show how much of it is subscriptions. Assume that up to a point, all of it is."""
    stored_bytes = head.paged_bytes + len(head.tail)
    subscription_bytes = MAX_EXPANSION * min(stored_bytes, MAX_FILTER_BYTES)
    return SESSION_BYTES + subscription_bytes + stored_bytes + len(head.payloads) * MIN_PAYLOAD_BYTES
