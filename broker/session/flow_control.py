"""Slows publishers down so that a slow subscriber loses no acknowledged message.

A subscriber is *congested* while its backlog is over its limit. It still queues QoS 1 and 2 messages, but
a publisher that adds more than its share of the `Allowance` has to wait until the subscriber has worked off
the excess. The broker first withholds the publisher's acknowledgements, and stops reading from it if the
backlog keeps growing. The allowance is renewed when the subscriber has consumed twice as much, so the
publishers that do not wait cannot outrun it.

A congested subscriber that acknowledges nothing for `limits.stall_timeout` is *stalled*. Publishers no
longer wait for it, and it drops new messages until it acknowledges again. Time in which the broker does not
read from the subscriber does not count, and its first reconnect restarts the timeout.

A *relay* is a publisher with a large backlog of its own. It may have to publish in order to acknowledge,
so it is slowed later than other publishers. So that withholding cannot make a congested relay stall, it
gets its acknowledgements after half of the timeout. It is paused rather than refused, because a refusal ends
an MQTT 3 connection, and a clean session's backlog with it.

A paused client's own acknowledgements are not read, so pauses must never form a cycle. A pause that would
close one ends all pauses in it, and those clients *must be read* for the rest of their own congestion. So
must a congested client whose pause makes no progress for the timeout, as in a cycle across nodes.

Such a client can ignore the withheld acknowledgements, and any publisher can open a new connection instead
of waiting. So both are refused once the backlog has reached a *ceiling*. Relays are paused well below it,
which leaves room for a relay that has just connected.
"""

from __future__ import annotations

import asyncio
import heapq
import logging
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any, Final, Protocol

from broker.errors import QuotaExceeded
from broker.packet.message import Message
from broker.runtime.diagnostics import LogLimiter, quote
from broker.runtime.futures import resolve
from broker.session.allowance import Allowance
from broker.store.budget import CLIENT_RESERVE_BYTES, ByteBudget
from broker.store.order import Action

log = logging.getLogger("broker.flow")

# Backlog sizes, as multiples of the subscriber's limit.
RELAY_LEVEL: Final = 0.5
WITHHOLD_LEVEL: Final = 1.0
PAUSE_LEVEL: Final = 1.25
RELAY_WITHHOLD_LEVEL: Final = 1.5
# Room above that level for the messages that publishers had sent before they were slowed.
CEILING_MARGIN_BYTES = 32 << 20
# Relays are paused in the middle of that room, or after this part of the memory budget if that is less.
RELAY_BUDGET_DIVISOR: Final = 16
MESSAGE_OVERHEAD_BYTES: Final = 300  # the Python objects of a waiting message
# A waiting HTTP request holds its socket even if the caller has left, so none is added to this many waiters.
MAX_WAITERS = 2000
MAX_SLOWDOWNS: Final = 100
HOOK_SUSPENSION_SECONDS: Final = 0.001  # any delay will do that ends in a later turn of the event loop
PROGRAM_NAME: Final = "$program"  # stands for `Broker.publish` and the admin API, which have no client ID


class PacedSubscriber(Protocol):
    """A subscriber that publishers can wait for. It calls `FlowControl.overflow` and `drained`."""

    @property
    def client_id(self) -> str: ...

    @property
    def connected(self) -> bool: ...

    @property
    def backlog_bytes(self) -> int: ...

    @property
    def limit_bytes(self) -> int:
        """The backlog above which the subscriber is congested. It shrinks when memory or disk is short."""

    @property
    def completed_count(self) -> int:
        """A counter that changes whenever the subscriber acknowledges a message."""

    @property
    def waits_for_broker(self) -> bool:
        """True while the broker is not reading the subscriber's acknowledgements."""

    def describe_full_limit(self) -> str:
        """Return the setting that determines `limit_bytes`, for the log."""


class PacedPublisher(Protocol):
    """The sender of a message. Hashed by identity."""

    @property
    def origin(self) -> str: ...

    @property
    def client_id(self) -> str: ...

    @property
    def session(self) -> PacedSubscriber | None: ...


@dataclass(slots=True)
class Slowdown:
    """How often one publisher has had to wait for one subscriber, and when it last began to."""

    count: int = 0
    last_at: float = 0.0


class Congestion:
    """The progress of one congested subscriber, and the publishers that wait for it."""

    def __init__(
        self, number: int, backlog_bytes: int, least_cost: int, progress: tuple[int, float], now: float
    ) -> None:
        self.number = number  # congestions are numbered in the order in which they begin
        self.initial_bytes = backlog_bytes
        self.least_cost = least_cost
        self.completed_count, self.progressed_at = progress
        self.swept_at = now
        self.has_progressed = False
        self.has_reconnected = False  # since the latest progress
        self.needs_acknowledgements = False  # it stopped consuming while they were withheld from it
        self.must_be_read = False  # pausing it could deadlock
        self.drained_bytes = 0
        self.allowance = Allowance(backlog_bytes)
        self.renewed_at_bytes = 0  # the value of `drained_bytes` when the allowance was granted
        # A heap ordered by the value of `drained_bytes` at which each publisher may continue.
        self.waiters: list[tuple[int, int, asyncio.Future[None], str]] = []

    def cost_of(self, message: Message) -> int:
        return max(message.size + MESSAGE_OVERHEAD_BYTES, self.least_cost)

    def release(self, everyone: bool) -> None:
        waiters = self.waiters
        while waiters and (everyone or waiters[0][0] <= self.drained_bytes):
            resolve(heapq.heappop(waiters)[2])


@dataclass(slots=True)
class Pause:
    """The wait of a client with a session that the broker has stopped reading."""

    publisher: PacedPublisher
    session: PacedSubscriber
    futures: dict[PacedSubscriber, asyncio.Future[None]]  # by the subscriber that it waits for
    progressed_at: float
    drained_bytes: int = 0  # of those subscribers together, as of the latest sweep

    def awaited(self) -> list[PacedSubscriber]:
        return [subscriber for subscriber, future in self.futures.items() if not future.done()]

    def end(self) -> None:
        for future in self.futures.values():
            resolve(future)


class FlowControl:
    """Tracks the congested subscribers of one broker."""

    def __init__(
        self, budget: ByteBudget, clock: Callable[[], float], maximum_bytes: int, stall_timeout: float
    ) -> None:
        self._budget = budget
        self._clock = clock
        self._maximum_bytes = maximum_bytes
        self._stall_timeout = stall_timeout
        self._log = LogLimiter(log, clock)
        self.congested: dict[PacedSubscriber, Congestion] = {}
        # Disconnected subscribers move here, because every entry in `congested` makes publishing slower.
        self.offline: dict[PacedSubscriber, Congestion] = {}
        # The completed count of each lagging subscriber and the time it last changed, as of the latest
        # sweep. `observe` collects the same for the next one.
        self._progress: dict[PacedSubscriber, tuple[int, float]] = {}
        self._next_progress: dict[PacedSubscriber, tuple[int, float]] = {}
        # By session, the connection whose acknowledgements are withheld and the futures that they wait for.
        self._withheld: dict[PacedSubscriber, tuple[PacedPublisher, list[asyncio.Future[None]]]] = {}
        # By client ID, because a cluster's publishers wait for a stand-in of the subscriber's session.
        self._pauses: dict[str, Pause] = {}
        self._program_check: asyncio.TimerHandle | None = None
        # The subscribers that the latest routed message left over their limit. The router resets this.
        self.overflowed: set[PacedSubscriber] = set()
        # Subscribers that the program reads. Its own `publish` must not wait for them.
        self.program_backlogs: set[PacedSubscriber] = set()
        self._congestion_count = 0
        # The connections opened during a congestion, each with the number of the latest one at that time.
        self._arrivals: dict[PacedPublisher, int] = {}
        self.node_count = 1  # each node of a cluster grants its own allowance
        # Given a client ID, returns a clause for a report if a setting holds that subscriber back.
        self.describe_full_window: Callable[[str], str] = lambda client_id: ""
        self.slowdown_count = 0
        # By the client IDs of the publisher and the subscriber, the most recent last.
        self.slowdowns: dict[tuple[str, str], Slowdown] = {}

    @property
    def limit_bytes(self) -> int:
        """The `PacedSubscriber.limit_bytes` of a subscriber whose messages wait in memory."""
        if not self._budget.allows(Action.OUTRUN_SUBSCRIBERS):
            return min(CLIENT_RESERVE_BYTES, self._maximum_bytes)
        return self._maximum_bytes

    def describe_limit(self) -> str:
        """Return the setting that determines `limit_bytes`."""
        if self.limit_bytes < self._maximum_bytes:
            return f"capacity.maximum_bytes = {self._budget.maximum}"
        return f"limits.maximum_queued_bytes = {self._maximum_bytes}"

    # ---- called by subscribers

    def is_consuming(self, subscriber: PacedSubscriber) -> bool:
        """Return True if the subscriber is connected and has not stalled."""
        if not subscriber.connected:
            return False
        congestion = self.congested.get(subscriber)
        if congestion is None:
            return True
        self._record_progress(subscriber, congestion)
        return self._clock() - congestion.progressed_at < self._stall_timeout

    def is_paused(self, subscriber: PacedSubscriber) -> bool:
        """Return True if the client is not read because it waits for a slow subscriber."""
        return subscriber.client_id in self._pauses

    def is_held_up(self, subscriber: PacedSubscriber) -> bool:
        """Return True if the client is not read for any other reason, such as a hook that is running."""
        return subscriber.waits_for_broker and not self.is_paused(subscriber)

    def _record_progress(self, subscriber: PacedSubscriber, congestion: Congestion) -> None:
        if subscriber.completed_count != congestion.completed_count:
            congestion.completed_count = subscriber.completed_count
            congestion.progressed_at = self._clock()
            congestion.has_progressed = True
            congestion.has_reconnected = False

    def reconnected(self, subscriber: PacedSubscriber) -> None:
        """Restart the stall timeout, but only once: a client in a crash loop must still stall."""
        congestion = self.offline.pop(subscriber, None) or self.congested.get(subscriber)
        if congestion is None:
            return
        self.congested[subscriber] = congestion
        self._record_progress(subscriber, congestion)
        congestion.swept_at = self._clock()
        if not congestion.has_reconnected:
            congestion.has_reconnected = True
            congestion.progressed_at = self._clock()
        self.drained(subscriber, 0)

    def forget(self, subscriber: PacedSubscriber) -> None:
        """Stop tracking an offline subscriber that is being deleted."""
        self.offline.pop(subscriber, None)

    def observe(self, subscriber: PacedSubscriber) -> None:
        """Run the stall timer of a connected subscriber before it is congested. Call this for every sweep.

        Otherwise a publisher would wait a whole timeout for each of many stalled subscribers in turn.
        """
        is_hindered = subscriber.waits_for_broker or subscriber in self._withheld
        if subscriber.backlog_bytes > CLIENT_RESERVE_BYTES and not is_hindered:
            self._next_progress[subscriber] = self._last_progress(subscriber)

    def _last_progress(self, subscriber: PacedSubscriber) -> tuple[int, float]:
        progress = self._progress.get(subscriber)
        if progress is None or progress[0] != subscriber.completed_count:
            return subscriber.completed_count, self._clock()
        return progress

    def overflow(self, subscriber: PacedSubscriber, least_cost: int = 0) -> None:
        """Record that the message being routed took a consuming subscriber over `limit_bytes`.

        Pass *least_cost* if even the smallest message adds that much to the subscriber's backlog.
        """
        self.overflowed.add(subscriber)
        if subscriber not in self.congested:
            self._congestion_count += 1
            progress = self._last_progress(subscriber)
            self.congested[subscriber] = Congestion(
                self._congestion_count, subscriber.backlog_bytes, least_cost, progress, self._clock()
            )

    def drained(self, subscriber: PacedSubscriber, size: int) -> None:
        """Record that the subscriber's backlog shrank by *size* bytes."""
        congestion = self.congested.get(subscriber)
        if congestion is None:
            return
        congestion.drained_bytes += size
        granted_bytes = self.node_count * congestion.allowance.size_bytes
        if congestion.drained_bytes - congestion.renewed_at_bytes >= 2 * granted_bytes:
            congestion.allowance.renew(subscriber.backlog_bytes)
            congestion.renewed_at_bytes = congestion.drained_bytes
        has_room = subscriber.backlog_bytes <= subscriber.limit_bytes
        congestion.release(has_room)
        if has_room:
            # Room that came from dropped or expired messages must not restart the stall timeout.
            self._record_progress(subscriber, congestion)
            if congestion.has_progressed or not subscriber.backlog_bytes:
                del self.congested[subscriber]
                self.overflowed.discard(subscriber)

    def sweep(self) -> None:
        """Release the publishers that wait for stalled or disconnected subscribers."""
        self._progress = self._next_progress
        self._next_progress = {}
        if not self.congested:
            self._arrivals.clear()
        for subscriber, congestion in tuple(self.congested.items()):
            self.drained(subscriber, 0)
            if subscriber not in self.congested:
                continue
            if subscriber.connected:
                self._check_for_stall(subscriber, congestion)
            else:
                congestion.release(True)
                self.offline[subscriber] = self.congested.pop(subscriber)
                self.overflowed.discard(subscriber)
        for pause in self._pauses.values():
            self._check_pause(pause)

    def _check_pause(self, pause: Pause) -> None:
        """End a pause that may be part of a cycle through a hook or another node."""
        awaited = [each for each in pause.awaited() if each in self.congested]
        drained_bytes = sum(self.congested[each].drained_bytes for each in awaited)
        # A subscriber that is paused too may drain rarely, and its own pause is checked.
        if drained_bytes != pause.drained_bytes or all(map(self.is_paused, awaited)):
            pause.drained_bytes = drained_bytes
            pause.progressed_at = self._clock()
        elif self._clock() - pause.progressed_at >= self._stall_timeout:
            self._keep_reading(pause.session)

    def _keep_reading(self, session: PacedSubscriber) -> None:
        congestion = self.congested.get(session)
        if congestion is None:  # no publisher waits for it, so it is in no cycle
            return
        congestion.must_be_read = True
        if pause := self._pauses.get(session.client_id):
            pause.end()

    def _check_for_stall(self, subscriber: PacedSubscriber, congestion: Congestion) -> None:
        self._record_progress(subscriber, congestion)
        now = self._clock()
        if subscriber.waits_for_broker:
            unread_seconds = now - congestion.swept_at
            congestion.progressed_at = min(now, congestion.progressed_at + unread_seconds)
        congestion.swept_at = now
        idle_seconds = now - congestion.progressed_at
        if idle_seconds >= self._stall_timeout / 2 and subscriber in self._withheld:
            congestion.needs_acknowledgements = True
            self._release_acknowledgements(subscriber)
        if idle_seconds >= self._stall_timeout and congestion.waiters:
            congestion.release(True)
            self._log.log(
                logging.WARNING, "stalled", subscriber.client_id,
                "client %s has acknowledged nothing for %g s: publishers no longer wait for it "
                "(limits.stall_timeout)", quote(subscriber.client_id), self._stall_timeout,
            )  # fmt: skip

    def ceiling_bytes(self, subscriber: PacedSubscriber) -> int:
        """Return the backlog above which the publishers that cannot be made to wait are refused."""
        return self._margin_start(subscriber) + CEILING_MARGIN_BYTES

    def _relay_pause_bytes(self, subscriber: PacedSubscriber) -> int:
        room_bytes = min(CEILING_MARGIN_BYTES // 2, self._budget.maximum // RELAY_BUDGET_DIVISOR)
        return self._margin_start(subscriber) + room_bytes

    def _margin_start(self, subscriber: PacedSubscriber) -> int:
        level = _bytes_at(RELAY_WITHHOLD_LEVEL, subscriber)
        congestion = self.congested.get(subscriber)
        if congestion is not None:  # a shortage may have lowered the limit far below the backlog
            level = max(level, congestion.initial_bytes)
        return level

    # ---- called for publishers

    def connection_opened(self, publisher: PacedPublisher) -> None:
        if self.congested:
            self._arrivals[publisher] = self._congestion_count

    def connection_closed(self, publisher: PacedPublisher) -> None:
        """Stop waiting on behalf of a connection, which would keep it in memory."""
        self._arrivals.pop(publisher, None)
        session = publisher.session
        if session in self._withheld and self._withheld[session][0] is publisher:
            self._release_acknowledgements(session)
        pause = self._pauses.get(publisher.client_id)
        if pause is not None and pause.publisher is publisher:
            pause.end()

    def _release_acknowledgements(self, session: PacedSubscriber) -> None:
        for future in self._withheld[session][1]:
            resolve(future)

    def _is_relay(self, session: PacedSubscriber | None) -> bool:
        if session is None:
            return False
        return session in self.congested or session.backlog_bytes > RELAY_LEVEL * session.limit_bytes

    def _must_be_read(self, session: PacedSubscriber | None) -> bool:
        return session in self.congested and self.congested[session].must_be_read

    def check_ceiling(self, publisher: PacedPublisher, subscriber: PacedSubscriber, message: Message) -> None:
        """Raise QuotaExceeded if the backlog is at its ceiling and the publisher could evade waiting."""
        congestion = self.congested.get(subscriber)
        if congestion is None or publisher.origin != "client":
            return
        is_crowded = publisher.session is None and len(congestion.waiters) >= MAX_WAITERS
        if subscriber.backlog_bytes <= self.ceiling_bytes(subscriber) and not is_crowded:
            return
        if congestion.allowance.covers(publisher.client_id, message.topic_name, congestion.cost_of(message)):
            return
        # A publisher without a session may be a single HTTP request.
        is_new = publisher.session is None or self._arrivals.get(publisher, 0) >= congestion.number
        if is_new or self._must_be_read(publisher.session):
            raise queue_full_error(subscriber.client_id, subscriber.describe_full_limit())

    def use_allowances(self, publisher: PacedPublisher, message: Message) -> None:
        """Remove from `overflowed` the subscribers whose allowance covers the message just routed."""
        for subscriber in tuple(self.overflowed):
            congestion = self.congested[subscriber]
            cost = congestion.cost_of(message)
            if congestion.allowance.try_use(publisher.client_id, message.topic_name, cost):
                self.overflowed.remove(subscriber)

    def delay_acknowledgement(self, publisher: PacedPublisher) -> asyncio.Future[Any] | None:
        """Return the future that the acknowledgement of the message just routed must wait for, if any."""
        session = publisher.session
        if session is None:
            return self._wait_for(publisher, _find_excess(self.overflowed, WITHHOLD_LEVEL))
        congestion = self.congested.get(session)
        if congestion is not None and congestion.needs_acknowledgements:
            return None
        level = RELAY_WITHHOLD_LEVEL if self._is_relay(session) else WITHHOLD_LEVEL
        futures = list(self._add_waiters(publisher, _find_excess(self.overflowed, level)).values())
        if not futures:
            return None
        self._withheld[session] = (publisher, futures)
        delay = asyncio.gather(*futures)
        delay.add_done_callback(lambda _: self._end_withholding(session, futures))
        return delay

    def _end_withholding(self, session: PacedSubscriber, futures: list[asyncio.Future[None]]) -> None:
        withheld = self._withheld.get(session)
        if withheld is not None and withheld[1] is futures:  # a later connection may have its own
            del self._withheld[session]

    def delay_reading(self, publisher: PacedPublisher) -> asyncio.Future[Any] | None:
        """Return the future to wait for before reading the publisher's next packet, if any.

        Call this before `delay_acknowledgement`.
        """
        session = publisher.session
        if self._is_relay(session):
            excess = {each: each.backlog_bytes - self._relay_pause_bytes(each) for each in self.overflowed}
        elif publisher in self._arrivals and session not in self._withheld:
            return None  # it may leave after one message, and a paused connection would stay open
        else:
            excess = _find_excess(self.overflowed, PAUSE_LEVEL)
        if session is None:
            return self._wait_for(publisher, excess)
        return self._pause(publisher, session, excess)

    def _pause(
        self, publisher: PacedPublisher, session: PacedSubscriber, excess: dict[PacedSubscriber, int]
    ) -> asyncio.Future[Any] | None:
        """Pause a client that is a subscriber too, unless that could deadlock."""
        downstream = self._follow_pauses(each for each, size in excess.items() if size > 0)
        if session.client_id in downstream:
            self._keep_reading(session)
            for client_id in downstream.keys() & self._pauses.keys():
                self._keep_reading(self._pauses[client_id].session)
        if not downstream or self._must_be_read(session):
            return None
        pause = Pause(publisher, session, self._add_waiters(publisher, excess), self._clock())
        self._pauses[session.client_id] = pause
        if any(map(self._may_run_program, downstream.values())):
            self._release_program()
        delay = asyncio.gather(*pause.futures.values())
        delay.add_done_callback(lambda _: self._forget_pause(pause))
        return delay

    def _forget_pause(self, pause: Pause) -> None:
        if self._pauses.get(pause.session.client_id) is pause:  # a later connection may have its own
            del self._pauses[pause.session.client_id]

    def _follow_pauses(self, subscribers: Iterable[PacedSubscriber]) -> dict[str, PacedSubscriber]:
        """Return, by client ID, these subscribers and all for which they are paused, directly or not."""
        reached: dict[str, PacedSubscriber] = {}
        pending = list(subscribers)
        while pending:
            subscriber = pending.pop()
            if subscriber.client_id not in reached:
                reached[subscriber.client_id] = subscriber
                if pause := self._pauses.get(subscriber.client_id):
                    pending += pause.awaited()
        return reached

    def delay_program(self, publisher: PacedPublisher) -> asyncio.Future[Any] | None:
        """Return the future that `Broker.publish` must wait for after routing, if any."""
        independent = [each for each in self.overflowed if not self._may_wait_for_program(each)]
        if self._program_check is None and any(map(self.is_paused, independent)):
            # If the caller is a hook, its client counts as held up only once that hook has suspended.
            loop = asyncio.get_running_loop()
            self._program_check = loop.call_later(HOOK_SUSPENSION_SECONDS, self._release_program)
        return self._wait_for(publisher, _find_excess(independent, WITHHOLD_LEVEL))

    def _may_run_program(self, subscriber: PacedSubscriber) -> bool:
        """Return True if the program reads this subscriber, or a hook may be running in its read loop."""
        return subscriber in self.program_backlogs or self.is_held_up(subscriber)

    def _may_wait_for_program(self, subscriber: PacedSubscriber) -> bool:
        return any(map(self._may_run_program, self._follow_pauses([subscriber]).values()))

    def _release_program(self) -> None:
        """End the program's waits for the clients that may now be waiting for the program."""
        self._program_check = None
        for subscriber, congestion in self.congested.items():
            if self.is_paused(subscriber) and self._may_wait_for_program(subscriber):
                for _, _, future, publisher_id in congestion.waiters:
                    if publisher_id == PROGRAM_NAME:
                        resolve(future)

    def _wait_for(
        self, publisher: PacedPublisher, excess: dict[PacedSubscriber, int]
    ) -> asyncio.Future[Any] | None:
        futures = self._add_waiters(publisher, excess)
        return asyncio.gather(*futures.values()) if futures else None

    def _add_waiters(
        self, publisher: PacedPublisher, excess: dict[PacedSubscriber, int]
    ) -> dict[PacedSubscriber, asyncio.Future[None]]:
        """Wait for the present excess only, so that later publishers cannot starve this one."""
        futures: dict[PacedSubscriber, asyncio.Future[None]] = {}
        name = publisher.client_id or PROGRAM_NAME
        for subscriber, excess_bytes in excess.items():
            if excess_bytes > 0:
                congestion = self.congested[subscriber]
                future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
                waiter = (congestion.drained_bytes + excess_bytes, id(future), future, name)
                heapq.heappush(congestion.waiters, waiter)
                futures[subscriber] = future
                self._report_slowdown(name, subscriber)
        return futures

    def _report_slowdown(self, publisher_id: str, subscriber: PacedSubscriber) -> None:
        self.slowdown_count += 1
        key = (publisher_id, subscriber.client_id)
        slowdown = self.slowdowns.pop(key, None) or Slowdown()
        slowdown.count += 1
        slowdown.last_at = self._clock()
        self.slowdowns[key] = slowdown
        if len(self.slowdowns) > MAX_SLOWDOWNS:
            del self.slowdowns[next(iter(self.slowdowns))]
        self._log.log(
            logging.WARNING, "slow", key,
            "slowing publisher %s because client %s has a full queue (%s)%s",
            quote(publisher_id), quote(subscriber.client_id), subscriber.describe_full_limit(),
            self.describe_full_window(subscriber.client_id),
        )  # fmt: skip

    def waiting(self) -> set[tuple[str, str]]:
        """Return the client ID of each publisher that is waiting now, paired with the subscriber's."""
        return {
            (publisher_id, subscriber.client_id)
            for subscriber, congestion in self.congested.items()
            for _, _, future, publisher_id in congestion.waiters
            if not future.done()
        }

    def release_all(self) -> None:
        """Let every waiting publisher continue, because the broker is stopping."""
        for congestion in self.congested.values():
            congestion.release(True)


def _bytes_at(level: float, subscriber: PacedSubscriber) -> int:
    return int(level * subscriber.limit_bytes)


def _find_excess(subscribers: Iterable[PacedSubscriber], level: float) -> dict[PacedSubscriber, int]:
    """Return by how many bytes each backlog exceeds the level. The number is negative below it."""
    return {each: each.backlog_bytes - _bytes_at(level, each) for each in subscribers}


def queue_full_error(client_id: str, setting: str) -> QuotaExceeded:
    return QuotaExceeded(f"the queue of client {quote(client_id)} is full ({setting})")
