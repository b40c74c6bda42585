"""Start and stop the configured bridges."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

from broker.bridge.backlog import LOG_PREFIX
from broker.bridge.context import log
from broker.bridge.link import Link
from broker.core.service import Problem, Service
from broker.core.state import Core
from broker.futures import cancel_and_wait
from broker.queue_storage import Logs


class BridgeService(Service):
    def __init__(self, core: Core, logs: Logs) -> None:
        self._logs = logs
        self.links = {settings.name: Link(core, logs, settings) for settings in core.config.bridges}
        self._tasks: list[asyncio.Task[None]] = []
        for link in self.links.values():
            core.sinks.add(link.backlog, first=True)

    async def start(self) -> None:
        for stored in self._logs.with_prefix(LOG_PREFIX):
            name = stored.name.removeprefix(LOG_PREFIX).partition("/")[0]
            if stored.size and name not in self.links:
                log.warning(
                    "keeping %d unsent bytes for bridge %s, which is not configured", stored.size, name
                )
        for link in self.links.values():
            await link.start()
        self._tasks = [asyncio.create_task(link.run()) for link in self.links.values()]

    async def stop(self) -> None:
        await cancel_and_wait(self._tasks)

    def problems(self) -> Iterator[Problem]:
        for name, link in self.links.items():
            for text in link.problems():
                yield Problem(f"the bridge {name!r} {text}", "bridges")

    def gauges(self) -> dict[str, int]:
        return {
            f"bridges/{name}/{key}": value
            for name, link in self.links.items()
            for key, value in link.gauges().items()
        }
