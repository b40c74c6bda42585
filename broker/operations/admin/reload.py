"""The route that reloads the settings and the files that they name."""

from __future__ import annotations

from dataclasses import asdict

from broker.operations.admin.controls import Controls
from broker.operations.admin.openapi import STRING, array, record
from broker.operations.admin.routing import API, Json, route

RESULT = record(
    status=STRING,
    applied=array(STRING),
    needs_restart=array(STRING),
    warnings=array(STRING),
    notes=array(STRING),
)


class ReloadRoutes:
    def __init__(self, broker: Controls) -> None:
        self._broker = broker

    @route("POST", f"{API}/reload", RESULT, scope="all")
    async def reload(self) -> Json:
        """Read the settings and the files that they name again. After a 422, nothing has changed.

        `applied` and `needs_restart` name the settings that differ from the running ones.
        """
        return {"status": "reloaded", **asdict(await self._broker.reload())}
