"""Keep the broker's handlers in step with the `[[forwards]]` of its settings."""

from __future__ import annotations

import asyncio
import logging
import os
import threading
from collections import deque
from collections.abc import Callable, Iterator
from pkgutil import resolve_name

from broker.app.application import Router
from broker.config import Config, Forward
from broker.config.forward import resolve_destination
from broker.config.urls import sqlite_path
from broker.core.forward_backlog import ForwardQueues
from broker.core.service import Problem, Service, SettingsChange
from broker.core.slices import Step
from broker.core.state import Core
from broker.errors import ConfigError, Unavailable
from broker.forwards.destination import Destination
from broker.forwards.status import Status, describe_doubts, describe_settings
from broker.outgoing.secrets import complete_url, read_secret
from broker.runtime.timing import monotonic, sleep

log = logging.getLogger("broker.forwards")

INSPECT_SECONDS = 30.0
REVIEW_SECONDS = 5.0  # a reload waits this long for the inspections
POLL_SECONDS = 0.01
GROWTH_SAMPLES = 600  # one for each sweep


class ForwardService(Service):
    """Includes the router of each destination in *host* while that runs. Raises ConfigError."""

    def __init__(self, core: Core, host: Router, queues: ForwardQueues, is_started: bool) -> None:
        self._core = core
        self._queues = queues
        self._clock = core.clock
        self._host = host
        self._is_started = is_started
        self._included: list[Destination] = []
        self._notes: dict[Destination, list[str]] = {}  # of the latest inspections
        self._samples: dict[Destination, deque[tuple[float, float]]] = {}  # times, and the backlog's share
        self._inspections: dict[Destination, threading.Thread] = {}
        self._inspected_at = 0.0
        self.destinations: dict[str, Destination] = {}
        self.destinations = self._prepare(core.config)
        _compare(self.destinations)

    def _prepare(self, config: Config) -> dict[str, Destination]:
        destinations = {}
        for forward in config.forwards:
            try:
                secret = read_secret(forward.secret_file, forward.secret_variable)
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
        for forward in self._core.config.forwards:
            for text in describe_settings(forward):
                log.warning("forward %s: %s", forward.name, text)

    async def stop(self) -> None:
        self._is_started = False
        await _close(self._include([]))

    def prepare_settings(self, config: Config) -> SettingsChange:
        destinations = self._prepare(config)
        removed: list[Destination] = []

        def apply() -> None:
            _compare(destinations)
            for name in destinations.keys() & self.destinations.keys():
                destinations[name].take_over(self.destinations[name])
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
            self._notes.pop(destination, None)
            self._samples.pop(destination, None)
        for destination in added:
            destination.is_closed = False
            destination.queues = self._queues
            self._host.include(destination.router)
            self._included.append(destination)
            self._begin_inspection(destination)
        return removed

    # ---- finding a wrong password or table before the first message does

    def _begin_inspection(self, destination: Destination) -> None:
        """Use a thread that cannot keep the program from exiting, unlike those of an executor."""
        self._inspected_at = self._clock()
        if destination in self._inspections and self._inspections[destination].is_alive():
            return
        thread = threading.Thread(target=self._inspect, args=(destination,), name="forward", daemon=True)
        self._inspections[destination] = thread
        thread.start()

    def _inspect(self, destination: Destination) -> None:
        try:
            self._notes[destination] = destination.prepare()
        except Unavailable as error:
            if destination.fault != str(error):
                log.warning(
                    "the forward %s would have to keep its messages: %s", destination.forward.name, error
                )
            destination.fault = str(error)
        else:
            destination.fault = ""

    async def review(self) -> tuple[list[str], list[str]]:
        """Return the warnings and the notes that `check` would print."""
        for destination in self._included:
            self._begin_inspection(destination)
        deadline = monotonic() + REVIEW_SECONDS
        while any(each.is_alive() for each in self._inspections.values()) and monotonic() < deadline:
            await sleep(POLL_SECONDS)
        warnings = []
        notes = []
        for forward in self._core.config.forwards:
            destination = self.destinations[forward.name]
            texts = describe_settings(forward)
            if destination in self._inspections and self._inspections[destination].is_alive():
                warnings.append(f"the forward {forward.name} has no answer yet from {destination}")
            elif destination.fault:
                warnings.append(f"the forward {forward.name} keeps its messages: {destination.fault}")
            else:
                texts += self._notes.get(destination, ())
            warnings += describe_doubts(destination)
            notes += [f"forward {forward.name}: {text}" for text in texts]
        return warnings, notes

    # ---- reporting

    def sweep(self, now: float) -> tuple[Step, ...]:
        is_due = now - self._inspected_at >= INSPECT_SECONDS
        for status in self.statuses():
            destination = status.destination
            if is_due and (destination.fault or destination.doubts):
                self._begin_inspection(destination)
            samples = self._samples.setdefault(destination, deque(maxlen=GROWTH_SAMPLES))
            if not status.backlog.waiting or not (status.outage or status.is_behind):
                samples.clear()
            samples.append((now, status.backlog.share))
        return ()

    def statuses(self) -> Iterator[Status]:
        now = self._clock()
        for destination in self._included:
            backlog = self._queues.describe_forward(destination.forward.name, now)
            since, share = next(iter(self._samples.get(destination, ())), (now, 0.0))
            yield Status(destination, backlog, (backlog.share - share) / (now - since) if now > since else 0)

    def problems(self) -> Iterator[Problem]:
        for status in self.statuses():
            yield from status.problems()


def _create_destination(forward: Forward, secret: str, store_path: str) -> Destination:
    url = complete_url(forward.to, secret, resolve_destination)
    if sqlite_path(url) and os.path.realpath(sqlite_path(url)) == os.path.realpath(store_path):
        raise ConfigError("`to` names the broker's own store; choose another file")
    create: Callable[[Forward, str, str], Destination] = resolve_name(
        forward.validate_for(url).implementation
    )
    return create(forward, secret, url)


def _compare(destinations: dict[str, Destination]) -> None:
    for destination in destinations.values():
        destination.compare_with(destinations.values())


async def _close(destinations: list[Destination]) -> None:
    await asyncio.gather(*(each.close() for each in destinations))
