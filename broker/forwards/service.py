"""Keep the broker's handlers in step with the `[[forwards]]` of its settings."""

from __future__ import annotations

import asyncio
import logging
import os
import threading
from collections.abc import Iterator

from broker.app.application import Router
from broker.config import Config, Forward
from broker.config.forward import is_webhook, sqlite_path
from broker.core.service import Problem, Service, SettingsChange
from broker.core.slices import Step
from broker.core.state import Core
from broker.errors import ConfigError, Unavailable
from broker.forwards.destination import Destination, complete_url, read_secret

log = logging.getLogger("broker.forwards")

INSPECT_SECONDS = 30.0


class ForwardService(Service):
    """Includes the router of each destination in *host* while that runs. Raises ConfigError."""

    def __init__(self, core: Core, host: Router, is_started: bool) -> None:
        self._clock = core.clock
        self._host = host
        self._is_started = is_started
        self._included: list[Destination] = []
        self._failures: dict[Destination, str] = {}  # of the latest inspections
        self._inspections: dict[Destination, threading.Thread] = {}
        self._inspected_at = 0.0
        self.destinations: dict[str, Destination] = {}
        self.destinations = self._prepare(core.config)

    def _prepare(self, config: Config) -> dict[str, Destination]:
        destinations = {}
        for forward in config.forwards:
            try:
                secret = read_secret(forward)
                known = self.destinations.get(forward.name)
                if known is None or (known.forward, known.secret) != (forward, secret):
                    known = _create_destination(forward, secret, config.store.path)
            except (ConfigError, ValueError) as error:
                text = str(error).removeprefix("argument: ")
                raise ConfigError(f"forward {forward.name}: {text}") from None
            destinations[forward.name] = known
        return destinations

    async def load(self) -> None:
        self._is_started = True
        self._include(list(self.destinations.values()))

    async def stop(self) -> None:
        self._is_started = False
        await _close(self._include([]))

    def prepare_settings(self, config: Config) -> SettingsChange:
        destinations = self._prepare(config)
        removed: list[Destination] = []

        def apply() -> None:
            self.destinations = destinations
            if self._is_started:
                removed.extend(self._include(list(destinations.values())))

        applied = () if destinations == self.destinations else ("forwards",)
        return SettingsChange(apply, lambda: _close(removed), applied)

    def _include(self, wanted: list[Destination]) -> list[Destination]:
        """Return the destinations that were removed. No message falls between one and its successor."""
        removed = [each for each in self._included if each not in wanted]
        added = [each for each in wanted if each not in self._included]
        for destination in removed:
            self._included.remove(destination)
            self._host.exclude(destination.router)
            self._inspections.pop(destination, None)
            self._failures.pop(destination, None)
        for destination in added:
            destination.is_closed = False
            self._host.include(destination.router)
            self._included.append(destination)
            self._begin_inspection(destination)
        return removed

    # ---- finding a wrong password or table before the first message does

    def _begin_inspection(self, destination: Destination) -> None:
        """Use a thread that cannot keep the program from exiting, unlike those of an executor."""
        self._inspected_at = self._clock()
        thread = threading.Thread(target=self._inspect, args=(destination,), name="forward", daemon=True)
        self._inspections[destination] = thread
        thread.start()

    def _inspect(self, destination: Destination) -> None:
        try:
            destination.inspect()
        except Unavailable as error:
            text = f"the forward {destination.forward.name} would have to keep its messages: {error}"
            if self._failures.get(destination) != text:
                log.warning("%s", text)
            self._failures[destination] = text
        else:
            self._failures.pop(destination, None)

    def _failing(self) -> dict[Destination, str]:
        failures = self._failures.copy()  # threads change it
        return {each: failures[each] for each in self._included if each in failures and not each.is_used}

    def sweep(self, now: float) -> tuple[Step, ...]:
        if now - self._inspected_at >= INSPECT_SECONDS:
            for destination in self._failing():
                if not self._inspections[destination].is_alive():
                    self._begin_inspection(destination)
        return ()

    def problems(self) -> Iterator[Problem]:
        yield from (Problem(text, "queues") for text in self._failing().values())


def _create_destination(forward: Forward, secret: str, store_path: str) -> Destination:
    url = complete_url(forward, secret)
    if is_webhook(url):
        from broker.forwards.webhook import Webhook

        return Webhook(forward, secret, url)
    if sqlite_path(url) and os.path.realpath(sqlite_path(url)) == os.path.realpath(store_path):
        raise ConfigError("`to` names the broker's own store; choose another file")
    from broker.forwards.table import Table

    return Table(forward, secret, url)


async def _close(destinations: list[Destination]) -> None:
    await asyncio.gather(*(each.close() for each in destinations))
