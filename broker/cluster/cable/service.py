"""The cable front end of a cluster node."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from functools import partial

from broker.cable.hub import Hub
from broker.cable.service import CableService
from broker.cable.sessions import Revocation
from broker.cluster.cable.presence import ClusterPresence
from broker.cluster.cable.revocations import Revocations
from broker.cluster.cable.sessions import ClusterSessions
from broker.cluster.cable.streams import ClusterStreams
from broker.cluster.node import Node
from broker.core.slices import Step
from broker.core.state import Core
from broker.errors import ConfigError, ReasonCode
from broker.queues.storage import Logs
from broker.transport.frames import CloseCode

FLUSH_SECONDS = 5  # how long a stopping node waits for its last writes


class ClusterHub(Hub):
    presence: ClusterPresence
    sessions: ClusterSessions
    streams: ClusterStreams
    is_clustered = True

    def __init__(self, node: Node, core: Core, logs: Logs) -> None:
        self._node = node
        self.revocations = Revocations(node, self._apply_revocation)
        super().__init__(core, logs)

    def make_state(self, logs: Logs) -> tuple[ClusterStreams, ClusterPresence, ClusterSessions]:
        node = self._node
        streams = ClusterStreams(node, logs)
        return streams, ClusterPresence(node, streams), ClusterSessions(node, self.log, self.revocations)

    @property
    def maximum_body_size(self) -> int:
        return min(super().maximum_body_size, self._node.maximum_packet_size)

    def check_available(self) -> None:
        self._node.check_available()

    async def revoke(self, revocation: Revocation, reconnect: bool) -> int:
        return await self.revocations.revoke(revocation, reconnect)

    def _apply_revocation(self, revocation: Revocation, reconnect: bool) -> int:
        if revocation.field == "lineage":  # has an index, and nobody asks for its count
            self.sessions.revoke_local_lineage(revocation.value)
            return 0
        return self.revoke_locally(revocation, reconnect)


class ClusterCableService(CableService):
    """The live node with the lowest id cleans up after the others. It does no harm if two nodes do that."""

    hub: ClusterHub

    def __init__(self, node: Node, logs: Logs) -> None:
        if not node.core.config.cable.history:
            raise ConfigError(
                "cable.history = false does not work in a cluster, because the history carries messages "
                "between the nodes; lower streams.maximum_age instead"
            )
        super().__init__(node.core, logs, partial(ClusterHub, node))
        self._node = node
        self._may_have_orphans = True
        self._cleanup: asyncio.Task[None] | None = None
        node.on_fence.append(self._fence)
        node.on_rejoin.append(self.load)
        node.members.on_dead.append(self._on_dead)

    async def load(self) -> None:
        await super().load()
        self.hub.revocations.load()
        self.hub.presence.load()
        self._may_have_orphans = True

    def _on_dead(self, node_id: str) -> None:
        self._may_have_orphans = True

    async def stop(self) -> None:
        try:
            await super().stop()
            with suppress(TimeoutError):
                async with asyncio.timeout(FLUSH_SECONDS if self._node.is_available else 0):
                    await self.hub.sessions.writer.flush()
                    await self.hub.presence.writer.flush()
                    await self.hub.streams.gaps.writer.flush()
        finally:
            self._forget()

    def _fence(self) -> None:
        for socket in tuple(self.sockets):
            # A `disconnect` message would make the client drop its sid.
            socket.close(CloseCode.TRY_AGAIN_LATER, "the node has lost its cluster", ReasonCode.SERVER_BUSY)
        self._forget()

    def _forget(self) -> None:
        self.hub.sessions.clear()
        self.hub.presence.clear()
        self.hub.presence.writer.discard()
        self.hub.streams.gaps.discard()

    def sweep(self, now: float) -> Iterable[Step]:
        is_idle = self._cleanup is None or self._cleanup.done()
        if is_idle and self._node.is_available and self._node.members.is_first():
            self._start_cleanup(now)
        return super().sweep(now)

    def _start_cleanup(self, now: float) -> None:
        node = self._node
        hub = self.hub
        # By then, each session that a revocation selects has been deleted by its node or at its adoption.
        obsolete_before = now - hub.settings.sessions_ttl - 2 * node.settings.lease
        if self._may_have_orphans:
            self._may_have_orphans = False
            hub.presence.adopt_orphans()
            self._cleanup = node.spawn(hub.sessions.adopt_orphans())
        elif hub.revocations.has_older_than(obsolete_before):
            self._cleanup = node.spawn(hub.revocations.delete_older_than(obsolete_before))
