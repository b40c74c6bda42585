"""The route that reloads the settings and the files that they name."""

from __future__ import annotations

from broker.admin.controls import Controls
from broker.admin.openapi import STRING, record
from broker.admin.routing import API, Json, route


class ReloadRoutes:
    def __init__(self, broker: Controls) -> None:
        self._broker = broker

    @route("POST", f"{API}/reload", record(status=STRING), scope="all")
    async def reload(self) -> Json:
        """Read passwords, access rules and certificates again. After a 422, the old ones stay in force."""
        await self._broker.reload()
        return {"status": "reloaded"}
