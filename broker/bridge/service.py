"""Start and stop the configured bridges, and follow a reload."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

from broker.bridge.backlog import LOG_PREFIX
from broker.bridge.context import log
from broker.bridge.dialer import load_tls_files
from broker.bridge.link import Link
from broker.config import Bridge, Config
from broker.core.service import Problem, Service, SettingsChange
from broker.core.state import Core
from broker.queues.storage import Logs
from broker.runtime.futures import cancel_and_wait, start_task


class BridgeService(Service):
    def __init__(self, core: Core, logs: Logs) -> None:
        self._core = core
        self._logs = logs
        self.links: dict[str, Link] = {}
        self.is_started = False
        self._tasks: dict[str, asyncio.Task[None]] = {}
        for settings in core.config.bridges:
            self._add_link(settings)

    def _add_link(self, settings: Bridge) -> Link:
        link = self.links[settings.name] = Link(self._core, self._logs, settings)
        self._core.sinks.add(link.backlog, first=True)
        return link

    def _remove_link(self, name: str) -> None:
        link = self.links.pop(name)
        self._core.sinks.remove(link.backlog)
        self._core.access.reserved_client_ids.discard(link.context.source.client_id)

    async def start(self) -> None:
        self._warn_about_leftovers()
        for link in self.links.values():
            await link.start()
        self._tasks = {name: start_task(link.run()) for name, link in self.links.items()}
        self.is_started = True

    def _warn_about_leftovers(self) -> None:
        for text in self.leftovers():
            log.warning("%s", text)

    def leftovers(self) -> Iterator[str]:
        for stored in self._logs.with_prefix(LOG_PREFIX):
            name = stored.name.removeprefix(LOG_PREFIX).partition("/")[0]
            if stored.size and name not in self.links:
                count = stored.newest + 1 - stored.oldest
                yield (
                    f"keeping {count} unsent messages ({stored.size} bytes) for bridge {name}, "
                    "which is not configured; only a bridge of that name can send them"
                )

    async def stop(self) -> None:
        self.is_started = False
        await cancel_and_wait(list(self._tasks.values()))

    def prepare_settings(self, config: Config) -> SettingsChange:
        wanted = {settings.name: settings for settings in config.bridges}
        for settings in wanted.values():
            if settings.ca or settings.certificate or settings.ciphers:
                load_tls_files(settings)
        return SettingsChange(lambda: None, lambda: self._replace_links(wanted))

    async def _replace_links(self, wanted: dict[str, Bridge]) -> None:
        """Restart the bridges whose settings differ. Their backlogs take messages throughout."""
        # A backlog checks its room differently once there are several.
        affects_all = (len(wanted) > 1) != (len(self.links) > 1)
        for name in [*self.links, *(name for name in wanted if name not in self.links)]:
            if name in self.links:
                if self.links[name].context.settings == wanted.get(name) and not affects_all:
                    continue
                if task := self._tasks.pop(name, None):
                    await cancel_and_wait([task])
                self._remove_link(name)
            if name in wanted:
                link = self._add_link(wanted[name])
                if self.is_started:
                    await link.start()
                if self.is_started:
                    self._tasks[name] = start_task(link.run())
            else:
                self._warn_about_leftovers()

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
