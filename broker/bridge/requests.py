"""Make a bridge's own requests, and find those to which the remote broker answers by disconnecting.

MQTT 3.1.1 allows that answer to a SUBSCRIBE, an UNSUBSCRIBE or a PUBLISH that is not authorized. Requests go
out together at first. Each one that is unanswered when the connection ends becomes a suspect, and goes alone
on the next. If that ends too, the request is *forbidden*: it is left out, and tried again at long intervals.

A request that is merely ignored is *overdue*: it is a problem until its answer comes or the connection ends.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from broker.bridge.context import BridgeContext
from broker.hook.validation import future_error
from broker.outgoing.mqtt import ConnectionEnded, OutgoingConnection, describe_reason
from broker.outgoing.mqtt.errors import UNRELATED_CODES
from broker.runtime.backoff import Backoff
from broker.runtime.futures import start_task

TIMEOUT_SECONDS: Final = 5.0  # sending begins even if the remote broker ignores a request
RETRY_DELAYS: Final = Backoff(first=60.0, maximum=3600.0, factor=4.0)  # each attempt may cost the connection
NO_ANSWER: Final = "the remote broker has not answered"

Request = Callable[[], Awaitable[object]]


@dataclass(slots=True)
class Suspicion:
    failures: int = 0  # when it went alone
    reason: str = ""
    retry_at: float = 0.0


class Requests:
    """Outlasts connections. A request's name completes "cannot ...", as "subscribe to 'a/#'" does."""

    def __init__(self, context: BridgeContext) -> None:
        self._context = context
        self._suspects: dict[str, Suspicion] = {}
        self._postponed: dict[str, Request] = {}  # the forbidden ones that this connection has left out
        self._unanswered: dict[str, bool] = {}  # on this connection, and whether each went alone
        self._overdue: set[str] = set()
        self._tasks: list[asyncio.Task[None]] = []  # one for each request on this connection

    def find_reason(self, name: str) -> str:
        """Return why a request is forbidden, or "" if it is not."""
        return self._suspects[name].reason if name in self._suspects else ""

    async def make(self, connection: OutgoingConnection, requests: Mapping[str, Request]) -> None:
        """Make the requests that are not forbidden. Raise ConnectionEnded."""
        trusted = {name: request for name, request in requests.items() if name not in self._suspects}
        if trusted:
            await self._make_and_wait(trusted, is_alone=False)
        for name, request in requests.items():
            if self.find_reason(name):
                self._postponed[name] = request
            elif name in self._suspects:
                await self._make_alone(connection, name, request)
        self._unanswered.clear()  # those that were ignored for so long cannot explain a later end

    def give_up(self, names: Iterable[str]) -> None:
        """Neither retry nor report these requests any more."""
        for name in names:
            self._suspects.pop(name, None)
            self._postponed.pop(name, None)
            self._overdue.discard(name)

    async def retry_forbidden(self, connection: OutgoingConnection) -> None:
        """Make the forbidden requests that are due. Call this regularly. Raise ConnectionEnded."""
        for name in list(self._postponed):
            if self._context.core.clock() >= self._suspects[name].retry_at:
                await self._make_alone(connection, name, self._postponed.pop(name))
                self._unanswered.clear()

    async def _make_alone(self, connection: OutgoingConnection, name: str, request: Request) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(TIMEOUT_SECONDS):
                await connection.ping()  # the connection has survived all that was sent before
        await self._make_and_wait({name: request}, is_alone=True)

    async def _make_and_wait(self, requests: Mapping[str, Request], is_alone: bool) -> None:
        """Wait for a limited time. The requests go on afterwards, so that a late answer counts."""
        tasks = {name: start_task(self._make_one(name, each, is_alone)) for name, each in requests.items()}
        self._tasks += tasks.values()
        for task in tasks.values():
            task.add_done_callback(future_error)  # the connection may end when no caller waits
        await asyncio.wait(tasks.values(), timeout=TIMEOUT_SECONDS)
        for name, task in tasks.items():
            if task.done():
                task.result()
            else:
                self._overdue.add(name)
                self._context.warn("request", f"cannot {name}: {NO_ANSWER} within {TIMEOUT_SECONDS:g} s")

    async def _make_one(self, name: str, request: Request, is_alone: bool) -> None:
        self._unanswered[name] = is_alone
        await request()
        self._overdue.discard(name)
        self._unanswered.pop(name, None)
        self._suspects.pop(name, None)

    def finish(self, ending: ConnectionEnded | None) -> bool:
        """Call this after each connection. Return True if a request may have ended it."""
        unanswered = self._unanswered
        self._unanswered = {}
        self._postponed.clear()
        self._overdue.clear()
        for task in self._tasks:
            task.cancel()
        self._tasks.clear()
        if ending is None or not ending.by_server or ending.reason_code in UNRELATED_CODES:
            return False
        for name, was_alone in unanswered.items():
            suspicion = self._suspects.setdefault(name, Suspicion())
            if was_alone:
                suspicion.failures += 1
                suspicion.retry_at = self._context.core.clock() + RETRY_DELAYS.full_delay(suspicion.failures)
                suspicion.reason = "the remote broker closes the connection when it gets the request"
                if ending.reason_code is not None:
                    suspicion.reason += f", with {describe_reason(ending.reason_code, ending.properties)}"
                self._context.warn("request", f"cannot {name}: {suspicion.reason}")
        return bool(unanswered)

    def problems(self) -> list[str]:
        reasons = {name: each.reason for name, each in self._suspects.items() if each.reason}
        reasons |= dict.fromkeys(sorted(self._overdue), NO_ANSWER)
        return [f"cannot {name}: {reason}" for name, reason in reasons.items()]
