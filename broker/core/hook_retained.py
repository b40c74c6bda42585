"""The store of retained messages that `store_retained` and `get_retained` provide.

The built-in store changes in the same step that routes a message. Hooks can wait, so three rules give them
the same results:

- The messages of one topic are stored and routed one at a time, in order of arrival.
- A value that is routed during a read replaces the hook's answer. A subscriber has received that value live.
- A value that is routed after a read outdates the copies that have not been sent yet.
"""

from __future__ import annotations

import asyncio
import logging
from collections import OrderedDict
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextlib import asynccontextmanager
from itertools import chain, count
from sys import getsizeof
from typing import Any, Final, NamedTuple
from weakref import WeakValueDictionary

from broker.core.service import Problem, Service
from broker.errors import MqttError
from broker.hook.hooks import Hooks
from broker.packet.message import Message, Retained, as_message
from broker.runtime.futures import cancel_and_wait, start_task
from broker.runtime.locks import KeyedLocks
from broker.runtime.timing import sleep
from broker.store.budget import REFERENCE_BYTES, ByteBudget
from broker.topic.match import match

log = logging.getLogger("broker.hook")

CHUNK_MESSAGES: Final = 256
RETRY_SECONDS = (1.0, 2.0)  # after `get_retained` has failed for a session that resumes
OWED_TOPIC_BYTES: Final = 200  # an OwedTopic and its entry, without the name

Deliver = Callable[[Message], None]


class Change(NamedTuple):
    number: int
    message: Message


def deletes_retained(message: Message, now: float) -> bool:
    """Return True if *message* leaves its topic without a retained value [MQTT5 3.3.1.3]."""
    return not message.payload or (message.expires_at is not None and message.expires_at <= now)


class OwedTopic:
    """A topic whose value paused searches have yet to send. They share it, so the budget counts it once."""

    __slots__ = ("__weakref__", "_budget", "_holders", "_size", "is_current", "topic_name")

    def __init__(self, topic_name: str, budget: ByteBudget) -> None:
        self.topic_name = topic_name
        self.is_current = True  # no newer value has been routed
        self._budget = budget
        self._size = OWED_TOPIC_BYTES + getsizeof(topic_name)
        self._holders = 0

    def hold(self) -> None:
        if not self._holders:
            self._budget.reserve(self._size)
        self._holders += 1

    def release(self) -> None:
        self._holders -= 1
        if not self._holders:
            self._budget.release(self._size)


class HookSearch:
    """A RetainedSearch in an answer of `get_retained`. After a pause, it asks the hook again."""

    def __init__(
        self, store: HookRetainedStore, topic_filter: str, found: list[tuple[Message, set[int]]]
    ) -> None:
        self._store = store
        self._topic_filter = topic_filter
        self._found = found
        self._position = 0
        self._owed: list[OwedTopic] = []  # replaces `_found` from a pause until the next answer
        self._is_paused = False
        self._holds_owed = False  # in the budget
        self._failure: MqttError | None = None  # that `resume` has yet to raise
        self._asking: asyncio.Task[None] | None = None

    def __iter__(self) -> Iterator[list[Retained]]:
        return self

    def __next__(self) -> list[Retained]:
        chunk = self._found[self._position : self._position + CHUNK_MESSAGES]
        if not chunk:
            raise StopIteration
        self._position += CHUNK_MESSAGES
        return self._store.select_current([message for message, _ in chunk])

    def pause(self, unsent: list[Retained]) -> int:
        self.release()
        store = self._store
        rest = chain(filter(store.is_current, unsent), chain.from_iterable(self))
        self._owed += [store.owe(as_message(each).topic_name) for each in rest]
        self._found = []
        self._position = 0
        self._is_paused = True
        self._holds_owed = True
        for owed in self._owed:
            owed.hold()
        return REFERENCE_BYTES * len(self._owed)

    def release(self) -> None:
        if self._holds_owed:
            self._holds_owed = False
            for owed in self._owed:
                owed.release()

    def resume(self, wake: Callable[[], None]) -> bool:
        self._is_paused = False
        if self._failure is not None:
            failure = self._failure
            self._failure = None
            raise failure
        if self._owed and (self._asking is None or self._asking.done()):
            self._asking = self._store.spawn(self._ask_again())
            self._asking.add_done_callback(lambda _: wake())
        return not self._owed

    async def _ask_again(self) -> None:
        """Ask only a few times, because newer messages wait meanwhile."""
        for delay_seconds in (0, *RETRY_SECONDS):
            if delay_seconds:
                await sleep(delay_seconds)
            if self._is_paused:
                return
            try:
                answer = await self._store.find(self._topic_filter, is_subscribed=True, strict=True)
            except MqttError as error:
                failure = error
            else:
                self._continue_with(answer)
                return
        if not self._is_paused:
            self._failure = failure
            self._owed = []

    def _continue_with(self, answer: HookSearch) -> None:
        if not self._is_paused:
            owed = {each.topic_name for each in self._owed if each.is_current}
            self._found = [
                (message, copies) for message, copies in answer._found if message.topic_name in owed
            ]
            self._owed = []


class HookRetainedStore(Service):
    """Calls the two hooks, which see `expires_at` as Unix time, because their data outlives *clock*."""

    def __init__(
        self, hooks: Hooks, clock: Callable[[], float], wall: Callable[[], float], budget: ByteBudget
    ) -> None:
        self._hooks = hooks
        self._clock = clock
        self._wall = wall
        self._budget = budget
        self._locks = KeyedLocks()
        self._unrouted: dict[str, bytes] = {}  # the payloads that are being stored, by topic
        self._numbers = count()  # puts reads and changes in one order
        self._reads: OrderedDict[int, None] = OrderedDict()  # the unfinished ones, oldest first
        self._changes: OrderedDict[str, Change] = OrderedDict()  # since the oldest read, oldest first
        # The `id` of each current copy, by topic. The iterators from `find` keep these sets alive.
        self._copies: WeakValueDictionary[str, set[int]] = WeakValueDictionary()
        self._owed: WeakValueDictionary[str, OwedTopic] = WeakValueDictionary()  # the current ones
        self._is_started = False
        self._early_requests: list[tuple[int, str, Deliver]] = []
        self._tasks: set[asyncio.Task[None]] = set()

    async def start(self) -> None:
        for problem in self.problems():
            log.warning("%s", problem.text)
        self._is_started = True
        self._start_deliveries()

    async def stop(self) -> None:
        self._is_started = False
        await cancel_and_wait(self._tasks)
        self._reads.clear()
        self._changes.clear()

    def problems(self) -> Iterator[Problem]:
        writers = self._hooks.store_retained.handlers
        readers = self._hooks.get_retained.handlers
        if not readers:
            yield Problem(
                f"new subscribers get no retained messages: {writers[0].hook} has store_retained, but no "
                "hook has get_retained; add it, or use on_taken to copy the messages"
            )
        if not writers:
            yield Problem(
                f"new subscribers get only the retained messages of {readers[0].hook}.get_retained, and no "
                "hook has store_retained; add it to keep the messages that clients publish"
            )

    # ---- writing

    @asynccontextmanager
    async def lock_topic(self, message: Message) -> AsyncIterator[None]:
        """Hold up later messages of this topic while the caller stores and routes *message*."""
        topic_name = message.topic_name
        async with self._locks.lock(topic_name):
            self._unrouted[topic_name] = message.payload
            try:
                yield
            finally:
                del self._unrouted[topic_name]

    async def put(self, message: Message) -> None:
        """Store, replace or delete a message. Raise MqttError."""
        if message.expires_at is not None:
            now = self._clock()
            payload = b"" if deletes_retained(message, now) else message.payload
            message = message.with_(payload=payload, expires_at=message.expires_at - now + self._wall())
        await self._hooks.store_retained(message.copy())

    def record_routed(self, message: Message) -> None:
        """Outdate the earlier values of a topic. In a cluster, another node may have stored *message*."""
        topic_name = message.topic_name
        self._copies.pop(topic_name, None)
        if self._owed and (owed := self._owed.pop(topic_name, None)):
            owed.is_current = False
        if self._reads:
            self._changes[topic_name] = Change(next(self._numbers), message)
            self._changes.move_to_end(topic_name)

    # ---- reading

    async def find(self, topic_filter: str, *, is_subscribed: bool, strict: bool = False) -> HookSearch:
        """Return the matching messages in chunks. A caller that *is_subscribed* gets newer values live."""
        return await self._finish_read(
            self._begin_read(), topic_filter, is_subscribed=is_subscribed, strict=strict
        )

    def is_current(self, message: Retained) -> bool:
        """Return True if a message from an unfinished iterator has not been replaced or deleted."""
        return id(message) in self._copies.get(as_message(message).topic_name, ())

    def select_current(self, messages: list[Message]) -> list[Retained]:
        """Return those messages of an answer that are current, and neither empty nor expired."""
        now = self._clock()
        return [each for each in messages if self.is_current(each) and not deletes_retained(each, now)]

    def owe(self, topic_name: str) -> OwedTopic:
        """Return an object that notices when the topic's present value is replaced or deleted."""
        owed = self._owed.get(topic_name)
        if owed is None:
            owed = self._owed[topic_name] = OwedTopic(topic_name, self._budget)
        return owed

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run *work* in a task that `stop` cancels."""
        task = start_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def deliver_later(self, topic_filter: str, deliver: Deliver) -> None:
        """Serve a new subscriber that cannot wait for `find`, as soon as the hooks have been initialised."""
        self._early_requests.append((self._begin_read(), topic_filter, deliver))
        if self._is_started:
            self._start_deliveries()

    def _start_deliveries(self) -> None:
        for request in self._early_requests:
            self.spawn(self._deliver(*request))
        self._early_requests.clear()

    async def _deliver(self, read: int, topic_filter: str, deliver: Deliver) -> None:
        for message in chain.from_iterable(await self._finish_read(read, topic_filter, is_subscribed=True)):
            deliver(as_message(message))

    def _begin_read(self) -> int:
        read = next(self._numbers)
        self._reads[read] = None
        return read

    async def _finish_read(
        self, read: int, topic_filter: str, *, is_subscribed: bool, strict: bool = False
    ) -> HookSearch:
        try:
            answer = await self._hooks.get_retained(topic_filter, strict=strict)
            stored = [each for each in answer if match(topic_filter, each.topic_name)]
            if is_subscribed:
                await self._wait_until_routed(stored)
            found = []
            for message in stored:
                change = self._changes.get(message.topic_name)
                if change is None or change.number < read:
                    found.append(message.with_(retain=True, expires_at=self._read_deadline(message)))
                elif not is_subscribed:
                    found.append(change.message.with_())
            return HookSearch(self, topic_filter, [(each, self._track(each)) for each in found])
        finally:
            self._forget_read(read)

    async def _wait_until_routed(self, messages: list[Message]) -> None:
        """Wait for the values that the hook has written but not confirmed, which would arrive twice."""
        for message in [each for each in messages if self._unrouted.get(each.topic_name) == each.payload]:
            async with self._locks.lock(message.topic_name, first=True):
                pass

    def _read_deadline(self, message: Message) -> float | None:
        """Return a stored deadline on the broker's clock.

        Up to 0.6.0, hooks stored that clock's time. It is decades below Unix time, so the moment of
        publishing shows which of the two a deadline uses.
        """
        if message.expires_at is None:
            return None
        now = self._clock()
        unix_now = self._wall()
        published_at = message.expires_at - message.properties.get("message_expiry_interval", 0)
        if abs(published_at - now) < abs(published_at - unix_now):
            return message.expires_at
        return message.expires_at - unix_now + now

    def _track(self, message: Message) -> set[int]:
        copies = self._copies.setdefault(message.topic_name, set())
        copies.add(id(message))
        return copies

    def _forget_read(self, read: int) -> None:
        self._reads.pop(read, None)
        oldest = next(iter(self._reads), None)
        while self._changes and (oldest is None or next(iter(self._changes.values())).number < oldest):
            self._changes.popitem(last=False)
