"""Gives a node the changes to users and rules that were made while it was down or cut off.

The files stay the source of truth: a change is applied only if it is newer than both of them.
"""

from __future__ import annotations

import json
import logging
import os
from collections.abc import Mapping

from broker.admin.controls import Controls
from broker.admin.routing import Handler, Json, Route
from broker.core.cluster import ClusterNode
from broker.errors import AlreadyExists, BrokerError, NotFound

log = logging.getLogger("broker.cluster")

KIND = "access"
MAX_CHANGES = 1000  # the newest are kept


class MissedChanges:
    def __init__(
        self, cluster: ClusterNode, broker: Controls, handlers: Mapping[tuple[str, str], Handler]
    ) -> None:
        self._cluster = cluster
        self._broker = broker
        self._handlers = handlers
        self._node_id = ""  # under which this node has last caught up

    @property
    def may_exist(self) -> bool:
        return self._node_id != self._cluster.id and not self._cluster.problem()

    async def record(self, route: Route, arguments: Json, began_at: float) -> None:
        """Store a request that has changed some node's files. *began_at* is Unix time."""
        change = json.dumps([began_at, route.method, route.path, arguments]).encode()
        try:
            await self._cluster.share(KIND, f"{began_at:020.6f} {self._cluster.id}", change)
            for name in sorted(self._cluster.shared_values(KIND))[:-MAX_CHANGES]:
                await self._cluster.share(KIND, name, b"")
        except BrokerError as error:
            log.warning("a node that is down will miss this change to users or rules: %s", error)

    async def apply(self) -> None:
        """Repeat the requests in their order. Call this whenever the node has joined."""
        self._node_id = self._cluster.id
        written_at: dict[str, float] = {}  # by listener, from before the first repetition
        for _, change in sorted(self._cluster.shared_values(KIND).items()):
            began_at, method, path, arguments = json.loads(change)
            listener = arguments["listener"]
            try:
                if listener not in written_at:
                    accounts = self._broker._accounts(listener)
                    files = filter(None, (accounts.password_path, accounts.acl_path))
                    written_at[listener] = max(map(os.path.getmtime, files), default=float("inf"))
                if began_at > written_at[listener]:
                    await self._handlers[method, path](**arguments)
            except (AlreadyExists, NotFound):
                pass
            except (BrokerError, OSError) as error:
                log.warning("cannot apply a change to users or rules that this node has missed: %s", error)
