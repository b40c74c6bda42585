"""Divides the sessions of dead nodes among the live ones."""

from __future__ import annotations

import asyncio
import logging
import zlib

from broker.cluster.errors import Fenced
from broker.cluster.node import Node
from broker.cluster.sessions.claims import Claims
from broker.cluster.sessions.format import RECORD_KIND, Head
from broker.diagnostics import quote
from broker.timing import sleep

log = logging.getLogger("broker.cluster")

SESSIONS_PER_STEP = 5000  # each has a task
RESCAN_SECONDS = 1.0


async def adopt_sessions(node: Node, claims: Claims, node_died: asyncio.Event) -> None:
    """Run until cancelled. A dead node's record holds its checkpoint, so it is deleted last."""
    while True:
        node_died.clear()
        if not node.members.dead():
            await node_died.wait()
            continue
        try:
            if await _adopt_share(node, claims):
                continue
        except Fenced:
            raise
        except Exception:
            log.exception("cannot adopt the sessions of a dead node")
        await sleep(RESCAN_SECONDS)


async def _adopt_share(node: Node, claims: Claims) -> bool:
    """Take this node's share. Return True if no session was left for any node."""
    dead = list(node.members.dead())
    orphans = await _find_orphans(node)
    if not orphans:
        await node.groups.settle()
        for node_id in dead:
            await node.members.forget(node_id)
        await node.shared.catch_up()
        return True
    live = node.members.live()
    share = [each for each in orphans if live[zlib.crc32(each.encode()) % len(live)] == node.id]
    for start in range(0, len(share), SESSIONS_PER_STEP):
        await claims.adopt(share[start : start + SESSIONS_PER_STEP])
    return False


async def _find_orphans(node: Node) -> list[str]:
    owners = {}
    async for record in node.records.scan(RECORD_KIND):
        try:
            owner = Head.decode(record.value).owner
        except ValueError as error:
            log.error("cannot read session %s: %s", quote(record.name), error)
            continue
        if not node.members.is_live(owner):
            owners[record.name] = owner
    await node.shared.catch_up()  # an unknown owner may have just joined
    return [client_id for client_id, owner in owners.items() if not node.members.is_live(owner)]
