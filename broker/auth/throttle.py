"""Limit the logins in progress, and slow down addresses whose logins keep failing.

Each address has a few slots. A failed login keeps its slot while its refusal is delayed, so neither more
connections nor hanging up early gets more guesses. A correct login only ever waits for a slot, so one
misconfigured device does not lock out the others behind its router.
"""

from __future__ import annotations

import asyncio
import ipaddress
from collections import Counter, OrderedDict
from collections.abc import Awaitable, Callable

from broker.errors import MqttError, NotAuthorized, ReasonCode
from broker.hook.login import Login
from broker.transport.base import host_of

SLOTS_PER_ADDRESS = 8
FREE_FAILURES = 5
DELAY_STEPS = 4  # further failures until the delay has reached its maximum
FORGET_AFTER_SECONDS = 300.0
MAX_TRACKED_ADDRESSES = 50_000
MAX_WAITING_PER_ADDRESS = 2_000
MAX_WAITING = 10_000


class LoginThrottle:
    def __init__(self, maximum_delay: float, timeout: float, clock: Callable[[], float]) -> None:
        self._maximum_delay = maximum_delay
        self._timeout = timeout
        self._clock = clock
        self._slots: dict[str, asyncio.Semaphore] = {}
        self._waiting: Counter[str] = Counter()
        self._total_waiting = 0
        self._failures: OrderedDict[str, tuple[int, float]] = OrderedDict()  # count and time, oldest first

    async def run(self, address: str, verify: Callable[[], Awaitable[Login]]) -> Login:
        """Call *verify* when *address* has a free slot. Raise its error, or MqttError 0x89 under overload."""
        source = _source(address)
        if self._total_waiting >= MAX_WAITING or self._waiting[source] >= MAX_WAITING_PER_ADDRESS:
            raise MqttError("too many logins are waiting", ReasonCode.SERVER_BUSY)
        if source not in self._slots:
            self._slots[source] = asyncio.Semaphore(SLOTS_PER_ADDRESS)
        self._waiting[source] += 1
        self._total_waiting += 1
        try:
            async with asyncio.timeout(self._timeout):
                await self._slots[source].acquire()
                return await self._run_in_slot(source, verify)
        except TimeoutError:
            cause = f"the login waited for {self._timeout:g} s (limits.authentication_timeout)"
            raise MqttError(cause, ReasonCode.SERVER_BUSY) from None
        finally:
            self._total_waiting -= 1
            self._leave(source)

    async def _run_in_slot(self, source: str, verify: Callable[[], Awaitable[Login]]) -> Login:
        delay = 0.0
        self._waiting[source] += 1  # the slot can outlast this call
        try:
            return await verify()
        except NotAuthorized:
            delay = self._count_failure(source)
            if delay:  # a timer releases the slot, so that cancelling the login does not shorten the delay
                asyncio.get_running_loop().call_later(delay, self._release, source)
                await asyncio.sleep(delay)
            raise
        finally:
            if not delay:
                self._release(source)

    def _release(self, source: str) -> None:
        self._slots[source].release()
        self._leave(source)

    def _leave(self, source: str) -> None:
        self._waiting[source] -= 1
        if not self._waiting[source]:
            del self._waiting[source]
            del self._slots[source]

    def _count_failure(self, source: str) -> float:
        """Return the seconds by which to delay the refusal."""
        now = self._clock()
        count, last_at = self._failures.pop(source, (0, now))
        count = count + 1 if now - last_at < FORGET_AFTER_SECONDS else 1
        self._failures[source] = (count, now)
        if len(self._failures) > MAX_TRACKED_ADDRESSES:
            self._failures.popitem(last=False)
        return self._maximum_delay * min(max(count - FREE_FAILURES, 0) / DELAY_STEPS, 1)


def _source(address: str) -> str:
    """Return the host, or its /64 network for IPv6, where one machine can use any address in that."""
    host = host_of(address)
    return str(ipaddress.ip_network((host.partition("%")[0], 64), strict=False)) if ":" in host else host
