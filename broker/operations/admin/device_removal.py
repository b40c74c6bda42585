"""The route that deletes the sessions and the history of retired devices."""

from __future__ import annotations

import asyncio
from math import inf

from broker.core.device_records import MAX_INTERVAL_SECONDS
from broker.core.state import Core
from broker.operations.admin.device_search import DEVICES_PER_STEP, Search, in_steps
from broker.operations.admin.devices import SILENT_FOR
from broker.operations.admin.fleet import Fleet, join_surveys
from broker.operations.admin.openapi import INTEGER, STRING, array, record
from broker.operations.admin.routing import API, Field, Json, route
from broker.operations.node_queries import NodeQueries
from broker.operations.service import Operations
from broker.runtime.diagnostics import describe_duration, quote
from broker.transport.http11 import HttpError

FORGET = ("POST", "forget_devices")
SAVE = ("POST", "save_devices")
FORGOTTEN = record(devices=INTEGER, sessions=INTEGER, queued=INTEGER, examples=array(STRING))
MAX_EXAMPLES = 10


class DeviceRemovalRoutes:
    def __init__(self, core: Core, operations: Operations, fleet: Fleet, queries: NodeQueries) -> None:
        self._core = core
        self._disconnector = operations.local
        self._nodes = operations.nodes
        self._fleet = fleet
        self._queries = queries
        if self._nodes is not None:
            self._nodes.handlers[FORGET] = self._forget_here
            self._nodes.handlers[SAVE] = self._save_here

    @route(
        "POST",
        f"{API}/device-removals",
        FORGOTTEN,
        Field("search", "A whole client ID, user name or address, in which `*` stands for any text.", ""),
        SILENT_FOR,
        Field("confirm", "Delete them. Otherwise they are only counted.", False),
        scope="cluster",
    )
    async def forget_devices(self, search: str, silent_for: int, confirm: bool) -> Json:
        """Delete the sessions and the history of matching devices that are not connected."""
        if confirm and not (search or silent_for):
            raise HttpError(400, "nothing was deleted; name the devices, or use '*' for all that are offline")
        found = await self._select(search, silent_for)
        if found and silent_for:
            self._check_time_to_return(silent_for)
        result: Json = {"sessions": 0, "queued": 0}
        returned: set[str] = set()
        for start in range(0, len(found) or 1, DEVICES_PER_STEP):  # each step shares a commit
            arguments: Json = {"client_ids": found[start : start + DEVICES_PER_STEP], "confirm": confirm}
            if self._nodes is None:
                step = await self._forget_here(**arguments)
            else:
                step = await self._nodes.call_all(FORGET, arguments, is_trial=not confirm)
            returned.update(step.pop("returned"))
            result = step | {name: result[name] + step[name] for name in ("sessions", "queued")}
        if confirm and found and self._nodes is not None:
            await self._nodes.call_all(SAVE, {})
        found = [each for each in found if each not in returned]
        return {"devices": len(found), **result, "examples": found[:MAX_EXAMPLES]}

    async def _select(self, name: str, silent_for: int) -> list[str]:
        """An unknown last activity is no reason to delete a session."""
        cluster = self._core.cluster
        if cluster is not None and (problem := cluster.problem()):
            raise HttpError(503, problem)
        search = Search(name, is_whole=True)
        surveys, unreachable = await self._fleet.survey(search, self._queries.running_nodes())
        if unreachable:
            raise HttpError(503, f"nothing was deleted, because node {quote(unreachable[0])} does not answer")
        devices = await join_surveys(surveys)
        found = [
            each
            async for step in in_steps(devices)
            for each in step
            if each.is_match and each.state != "online"
        ]
        if not silent_for:
            return [each.client_id for each in found]
        latest = self._core.store_time.now() - silent_for
        return [each.client_id for each in found if -inf < each.active_at <= latest and not each.is_unsure]

    def _check_time_to_return(self, silent_for: int) -> None:
        """After a crash, a long stop or a restore, working devices look silent until they connect again."""
        core = self._core
        wait = core.stats.started_at + min(silent_for, MAX_INTERVAL_SECONDS) - core.clock()
        if wait > 0:
            raise HttpError(
                409,
                "the broker started recently, so working devices may still look silent; "
                f"try again in {describe_duration(max(1, wait))}, or select them by name alone",
            )

    async def _forget_here(self, client_ids: list[str], confirm: bool) -> Json:
        """`returned` has the devices that are spared, because they have connected meanwhile."""
        core = self._core
        result: Json = {"sessions": 0, "queued": 0, "returned": []}

        async def forget(client_id: str) -> None:
            if core.access.find(client_id) is not None:
                result["returned"].append(client_id)
                return
            if (session := core.sessions.get(client_id)) is not None:
                result["sessions"] += 1
                result["queued"] += session.queued_count
            if confirm:
                await self._disconnector.delete_session(client_id)
                core.access.devices.forget(client_id)
                core.stats.refusals.forget(client_id)

        await asyncio.gather(*map(forget, client_ids))
        return result

    async def _save_here(self) -> Json:
        """Otherwise the node that takes over after a crash would list the devices again."""
        assert self._nodes is not None
        await self._nodes.cluster.save_devices()
        return {}
