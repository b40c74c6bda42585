"""The threads of a plain login function.

A call needs a *turn*, of which there are few, and a *thread*, of which there are some more. It keeps both
when its client leaves, or hanging up would let a guesser run more hashes at once. A call that takes too long
gives up its turn, so that other logins go on. It keeps its thread, so a table lock holds few connections.

A device that tries again waits for its earlier call, so it takes one thread. One that has a new ClientID each
time is known only by its user name, which a whole fleet may share. Such a name gets a part of the threads.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

from broker.app.threads import HandlerThreads
from broker.core.service import Problem, Service
from broker.errors import MqttError, ReasonCode
from broker.runtime.diagnostics import LogLimiter, quote
from broker.runtime.futures import resolve
from broker.runtime.slots import Slots

log = logging.getLogger("broker.auth")

TURNS = 4
SPARE_THREADS = 4

Device = tuple[str, object]  # a user name, and a ClientID or else a unique object


class LoginThreads(Service):
    """Runs the function called *name*. A turn lasts for at most *turn_seconds*."""

    def __init__(self, name: str, hash_threads: int, turn_seconds: float) -> None:
        self._hash_threads = hash_threads
        self._turn_seconds = turn_seconds
        self._name = name
        self._thread_count = TURNS + hash_threads + SPARE_THREADS
        # A failover can hang one call in each turn. A name outlasts that, but never takes the last thread.
        self._threads_per_name = self._thread_count - max(TURNS, hash_threads)
        self._warnings = LogLimiter(log)
        self._calls: dict[Device, asyncio.Future[None]] = {}  # each is done when its call has ended
        self._overdue: set[Device] = set()

    async def load(self) -> None:
        """Begin afresh, because each start may use another event loop."""
        self._threads = HandlerThreads("login")
        self._turns = Slots(TURNS)
        self._hash_turns = Slots(self._hash_threads)
        self._free_threads = Slots(self._thread_count)
        self._calls = {}
        self._overdue = set()

    async def stop(self) -> None:
        self._threads.stop()

    def problems(self) -> Iterator[Problem]:
        if self._overdue:
            yield Problem(self._describe_overdue())

    def _describe_overdue(self) -> str:
        return (
            f"a call of the login function {self._name} has not returned after {self._turn_seconds:g} s "
            f"(such calls: {len(self._overdue)}; with {self._thread_count}, all logins are refused); "
            "give its database or service a timeout"
        )

    def _check_not_hanging(self, device: Device) -> None:
        user_name = device[0]
        count = sum(name == user_name for name, _ in self._overdue) if user_name else 0
        if device in self._overdue or count >= self._threads_per_name:
            text = f"an earlier call of {self._name} for {quote(user_name)} has not returned"
            raise MqttError(text, ReasonCode.SERVER_BUSY)

    async def run(self, function: Callable[[], Any], *, device: Device, is_hashing: bool) -> Any:
        """Return the result of *function*. Once it has started, it goes on even if this is cancelled."""
        turns = self._hash_turns if is_hashing else self._turns
        free_threads = self._free_threads
        calls = self._calls
        overdue = self._overdue
        while device in calls:
            self._check_not_hanging(device)
            await asyncio.wait([calls[device]])
        calls[device] = asyncio.get_running_loop().create_future()

        def end_call() -> None:
            overdue.discard(device)
            resolve(calls.pop(device))

        with ExitStack() as undo:
            undo.callback(end_call)
            for slots in (turns, free_threads):
                await slots.acquire()
                undo.callback(slots.release)
            self._check_not_hanging(device)
            _, outcome = self._threads.submit(function)
            undo.pop_all()
        has_turn = True

        def end_turn() -> None:
            nonlocal has_turn
            has_turn = False
            turns.release()
            overdue.add(device)
            self._warnings.log(logging.WARNING, "overdue", len(self._overdue), "%s", self._describe_overdue())

        def finish(_: object) -> None:
            timer.cancel()
            end_call()
            free_threads.release()
            if has_turn:
                turns.release()

        timer = asyncio.get_running_loop().call_later(self._turn_seconds, end_turn)
        outcome.add_done_callback(finish)
        result, error = await asyncio.shield(outcome)
        if error is not None:
            raise error
        return result
