"""Limit the logins in progress, and slow down addresses that keep guessing.

Each address has a few slots. A wrong guess keeps its slot while its refusal is delayed, so neither more
connections nor hanging up early gets more guesses. Credentials that were refused before are no new guess.
They are verified one at a time beside the slots, so outdated devices do not delay the others behind their
router.
"""

from __future__ import annotations

import asyncio
import hashlib
import ipaddress
import logging
import os
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass, field
from typing import TypeVar

from broker.errors import MqttError, ReasonCode, Unavailable
from broker.hook.login import LoginExpired
from broker.runtime.diagnostics import LogLimiter
from broker.runtime.outages import is_from_dependency, unwrap_group
from broker.runtime.slots import Slots
from broker.runtime.timing import sleep
from broker.transport.base import host_of

SLOTS_PER_ADDRESS = 8
FREE_FAILURES = 5
FREE_USER_NAMES = 100  # the first failure of this many users of one address does not count
DELAY_STEPS = 4  # further failures until the delay has reached its maximum
FORGET_AFTER_SECONDS = 300.0
MAX_TRACKED_ADDRESSES = 50_000
MAX_TRACKED_DIGESTS = 200_000
MAX_WAITING_PER_ADDRESS = 2_000
MAX_WAITING = 10_000
LONG_WAIT_SECONDS = 5.0
MANY_WAITING = 20

OUTAGE_REASONS = (ReasonCode.SERVER_UNAVAILABLE, ReasonCode.SERVER_BUSY)

T = TypeVar("T")


class UnclearAnswer(MqttError):
    """A service has answered without a verdict. It may do so only for wrong credentials, so this counts."""


@dataclass(slots=True)
class Line:
    """The logins in progress from one address."""

    source: str
    slots: Slots = field(default_factory=lambda: Slots(SLOTS_PER_ADDRESS))
    repeat_slot: Slots = field(default_factory=lambda: Slots(1))
    size: int = 0


@dataclass(slots=True)
class Failures:
    last_at: float
    guesses: int = 0
    user_names: int = 0


class LoginThrottle:
    def __init__(
        self,
        maximum_delay: float,
        timeout: float,
        clock: Callable[[], float],
        timeout_setting: str = "limits.authentication_timeout",
    ) -> None:
        self._timeout_setting = timeout_setting
        self._maximum_delay = maximum_delay
        self._timeout = timeout
        self._clock = clock
        self._warnings = LogLimiter(logging.getLogger("broker.auth"), clock)
        self._key = os.urandom(32)
        self._lines: dict[str, Line] = {}
        self._arrivals: dict[object, float] = {}  # of the logins in progress, oldest first
        self._failures: OrderedDict[str, Failures] = OrderedDict()  # by address, oldest first
        self._refused: OrderedDict[bytes, None] = OrderedDict()  # digests of names and of credentials

    @property
    def _total_waiting(self) -> int:
        return len(self._arrivals)

    def problems(self) -> Iterator[str]:
        now = self._clock()
        seconds = now - next(iter(self._arrivals.values()), now)
        if seconds > LONG_WAIT_SECONDS or self._total_waiting >= MANY_WAITING:
            yield (
                f"logins are waiting ({self._total_waiting}, the oldest for {seconds:.0f} s), behind slow "
                "password hashes, wrong guesses or a login service; generated passwords need no slow hash"
            )

    async def run(
        self, address: str, user_name: str, password: bytes, verify: Callable[[], Awaitable[T]]
    ) -> T:
        """Call *verify* when *address* has a free slot. Raise its error, or MqttError 0x89 under overload."""
        source = _source(address)
        user = self._digest(f"{source} {user_name}".encode())
        credentials = self._digest(user + password)
        is_repeat = credentials in self._refused
        line = self._lines.get(source) or Line(source)
        share = 2 if is_repeat else 1  # repeats leave half of the places to other logins
        if share * self._total_waiting >= MAX_WAITING or share * line.size >= MAX_WAITING_PER_ADDRESS:
            text = "logins are refused as busy (0x89): %d are waiting, %d of them from %s"
            self._warnings.log(logging.WARNING, "busy", "", text, self._total_waiting, line.size, source)
            raise MqttError("too many logins are waiting", ReasonCode.SERVER_BUSY)
        self._lines[source] = line
        line.size += 1
        login = object()
        self._arrivals[login] = self._clock()
        try:
            async with asyncio.timeout(self._timeout) as deadline:
                slots = line.repeat_slot if is_repeat else line.slots
                await self._acquire(slots, source)
                return await self._run_in_slot(line, slots, user, credentials, verify)
        except TimeoutError as error:
            if not deadline.expired() and is_from_dependency(error):
                raise
            cause = f"the login waited for {self._timeout:g} s ({self._timeout_setting})"
            raise MqttError(cause, ReasonCode.SERVER_BUSY) from None
        finally:
            del self._arrivals[login]
            self._leave(line)

    async def _acquire(self, slots: Slots, source: str) -> None:
        arrived_at = self._clock()
        try:
            await slots.acquire()
        finally:  # also if the client has given up
            if (seconds := self._clock() - arrived_at) > LONG_WAIT_SECONDS:
                text = "a login from %s waited %d s for its turn; %d logins are in progress"
                self._warnings.log(logging.WARNING, "waiting", "", text, source, seconds, self._total_waiting)

    async def _run_in_slot(
        self, line: Line, slots: Slots, user: bytes, credentials: bytes, verify: Callable[[], Awaitable[T]]
    ) -> T:
        hold_seconds = 0.0
        line.size += 1  # the slot can outlast this call
        try:
            result = await verify()
        except Exception as error:  # whatever tells a wrong password from the right one allows guessing
            if _is_outage(error):
                raise
            refusal = error
            is_guess = not (self._remember(credentials) or isinstance(error, LoginExpired))
            delay = self._count_failure(line.source, user, is_guess)
            hold_seconds = delay if is_guess else 0.0
        else:
            self._refused.pop(credentials, None)
            return result
        finally:
            if hold_seconds:  # a timer releases the slot, so that cancelling the login gains nothing
                asyncio.get_running_loop().call_later(hold_seconds, self._release, line, slots)
            else:
                self._release(line, slots)
        await sleep(delay)
        raise refusal

    def _release(self, line: Line, slots: Slots) -> None:
        slots.release()
        self._leave(line)

    def _leave(self, line: Line) -> None:
        line.size -= 1
        if not line.size:
            del self._lines[line.source]

    def _count_failure(self, source: str, user: bytes, is_guess: bool) -> float:
        """Return the seconds by which to delay the refusal."""
        now = self._clock()
        failures = self._failures.pop(source, None)
        if failures is None or now - failures.last_at >= FORGET_AFTER_SECONDS:
            failures = Failures(now)
        failures.last_at = now
        self._failures[source] = failures
        if len(self._failures) > MAX_TRACKED_ADDRESSES:
            self._failures.popitem(last=False)
        if not self._remember(user) and failures.user_names < FREE_USER_NAMES:
            failures.user_names += 1
            if failures.user_names > 1:
                return 0.0
        failures.guesses += is_guess
        return self._maximum_delay * min(max(failures.guesses - FREE_FAILURES, 0) / DELAY_STEPS, 1)

    def _remember(self, digest: bytes) -> bool:
        """Record a refusal. Return True if there was one with this digest before."""
        is_known = digest in self._refused
        self._refused[digest] = None
        self._refused.move_to_end(digest)
        if len(self._refused) > MAX_TRACKED_DIGESTS:
            self._refused.popitem(last=False)
        return is_known

    def _digest(self, data: bytes) -> bytes:
        return hashlib.blake2s(data, digest_size=16, key=self._key).digest()


def _is_outage(error: Exception) -> bool:
    """Trust only a stated outage, because a driver can raise its usual error for a wrong password too."""
    if isinstance(unwrap_group(error), Unavailable):
        return True
    is_unavailable = isinstance(error, MqttError) and error.reason in OUTAGE_REASONS
    return is_unavailable and not isinstance(error, UnclearAnswer)


def _source(address: str) -> str:
    """Return the host, or its /64 network for IPv6, where one machine can use any address in that.

    Without an IP address, return the stream's name, or `unix` for all Unix sockets.
    """
    host = host_of(address) or address.partition(":")[0]
    return str(ipaddress.ip_network((host.partition("%")[0], 64), strict=False)) if ":" in host else host
