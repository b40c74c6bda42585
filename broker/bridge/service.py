"""Start and stop the configured bridges."""

from __future__ import annotations

import asyncio

from broker.bridge.backlog import LOG_PREFIX
from broker.bridge.context import log
from broker.bridge.link import Link
from broker.core.service import Service
from broker.core.state import Core
from broker.futures import cancel_and_wait
from broker.queue_storage import Logs


class BridgeService(Service):
    def __init__(self, core: Core, logs: Logs) -> None:
        self._logs = logs
        self._links = [Link(core, logs, settings) for settings in core.config.bridges]
        self._tasks: list[asyncio.Task[None]] = []
        for link in self._links:
            core.sinks.add(link.backlog, first=True)

    async def start(self) -> None:
        configured = {link.backlog.name for link in self._links}
        for backlog in self._logs.with_prefix(LOG_PREFIX):
            if backlog.size and backlog.name not in configured:
                name = backlog.name.removeprefix(LOG_PREFIX)
                log.warning(
                    "keeping %d unsent bytes for bridge %s, which is not configured", backlog.size, name
                )
        self._tasks = [asyncio.create_task(link.run()) for link in self._links]

    async def stop(self) -> None:
        await cancel_and_wait(self._tasks)

    def gauges(self) -> dict[str, int]:
        return {name: value for link in self._links for name, value in link.gauges().items()}
