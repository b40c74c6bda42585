"""Queues one message for very many offline sessions in steps, so that other clients get turns.

The publisher's acknowledgement and its next packet wait for the last step. A later message on the same topic
finishes the fan-out first, so all sessions get a topic's messages in the same order.

A crash or a failed commit can interrupt a fan-out. Usually the message is then unacknowledged, and its
publisher repeats it. A will or a released QoS 2 message is *final*: it can be neither refused nor repeated.
Its progress is therefore committed with its deliveries, and the next start serves the remaining sessions.
"""

from __future__ import annotations

import asyncio
import json
import logging
from collections import Counter
from collections.abc import Callable, Iterable, Iterator

from broker.core.slices import Slicer
from broker.errors import ImplementationSpecificError, MqttError, StoreError, StoreUnavailable
from broker.packet.message import Message
from broker.runtime.futures import fail, resolve
from broker.session.session import Session
from broker.store.base import Row
from broker.store.journal import Journal
from broker.store.notes import NoteStore
from broker.store.rows import message_of
from broker.topic.subscription import Subscription

log = logging.getLogger("broker.store")

SESSIONS_PER_STEP = 64
NOTE_PREFIX = "$fan-out/"


class Progress:
    """The notes of a final fan-out: one with the message, and one for each step with the ClientIDs served."""

    def __init__(self, notes: NoteStore, key: str, step_count: int = 0) -> None:
        self._notes = notes
        self._key = key
        self._step_count = step_count

    @classmethod
    def begin(cls, notes: NoteStore, journal: Journal, message: Message) -> Progress:
        row = journal.message_row(message)
        payload, properties = row.blobs
        key = f"{NOTE_PREFIX}{journal.new_id()}"
        notes.put(key, json.dumps([*row.values, properties.hex()]).encode() + b"\n" + payload)
        return cls(notes, key)

    @classmethod
    def read_all(cls, notes: NoteStore, journal: Journal) -> Iterator[tuple[Progress, Message, Counter[str]]]:
        """Yield each interrupted fan-out, its message, and the number of deliveries made by ClientID."""
        steps: dict[str, list[str]] = {}
        for key, _ in notes.items_with_prefix(NOTE_PREFIX):
            steps.setdefault(key.partition(":")[0], []).append(key)
        for key, keys in steps.items():
            served: Counter[str] = Counter()
            try:
                head, _, payload = (notes.get(key) or b"").partition(b"\n")
                *values, properties = json.loads(head)
                row = Row(tuple(values), (payload, bytes.fromhex(properties)))
                message = message_of(row, journal.clock_offset)
                for step in range(len(keys) - 1):
                    served.update(json.loads(notes.get(f"{key}:{step}") or b""))
            except (ValueError, TypeError, MqttError) as error:  # as after a salvage
                log.error("skipped the damaged note %s: some sessions may miss a message: %r", key, error)
                for each in keys:
                    notes.delete(each)
            else:
                yield cls(notes, key, len(keys) - 1), message, served

    def record(self, subscriptions: Iterable[Subscription]) -> None:
        subscribers = (subscription.subscriber for subscription in subscriptions)
        client_ids = [each.client_id for each in subscribers if isinstance(each, Session)]
        self._notes.put(f"{self._key}:{self._step_count}", json.dumps(client_ids).encode())
        self._step_count += 1

    def delete(self) -> None:
        self._notes.delete(self._key)
        for step in range(self._step_count):
            self._notes.delete(f"{self._key}:{step}")


class FanOut:
    """The remaining deliveries of one message."""

    def __init__(
        self,
        message: Message,
        subscriptions: list[Subscription],
        deliver: Callable[[Message, Subscription], None],
        journal: Journal,
        unfinished: dict[str, FanOut],
    ) -> None:
        """The fan-out is listed in *unfinished*, by topic, until it takes its last step."""
        self._message = message
        self._remaining = subscriptions[::-1]
        self._deliver = deliver
        self._journal = journal
        self._unfinished = unfinished
        self._has_job = False
        self.done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        unfinished[message.topic_name] = self

    def start(self, slicer: Slicer) -> None:
        """Take the first step now, so that it commits or fails with the deliveries that were not deferred."""
        self._step(SESSIONS_PER_STEP)
        self._slicer = slicer
        self._resume()

    def _resume(self) -> None:
        if self._remaining and not self._has_job:
            self._has_job = True
            self._slicer.add(self._steps())

    def _steps(self) -> Iterator[None]:
        try:
            while self._remaining and self._may_continue():
                self._step(SESSIONS_PER_STEP)
                yield
        except Exception as error:
            self._fail(ImplementationSpecificError(f"unexpected error in a fan-out: {error}"))
            raise
        self._has_job = False

    def _may_continue(self) -> bool:
        return True

    def finish(self) -> None:
        """Make all remaining deliveries now."""
        self._step(len(self._remaining))

    def _step(self, count: int) -> None:
        if self._journal.has_store and not self._journal.ready:
            self._fail(StoreUnavailable(StoreError("the store is not open")))
            return
        subscriptions = self._remaining[: -count - 1 : -1]
        del self._remaining[-count:]
        if not self._remaining:
            self._unlist()
        self._serve(subscriptions)
        self._end_if_complete()

    def _serve(self, subscriptions: list[Subscription]) -> None:
        for subscription in subscriptions:
            self._deliver(self._message, subscription)
        self._message.forget_frames()

    def _end_if_complete(self) -> None:
        if not self._remaining:
            resolve(self.done)

    def _unlist(self) -> None:
        if self._unfinished.get(self._message.topic_name) is self:
            del self._unfinished[self._message.topic_name]

    def _fail(self, failure: Exception) -> None:
        self._remaining.clear()
        self._unlist()
        fail(self.done, failure)


class RefusableFanOut(FanOut):
    """Is done when its deliveries have committed, and fails if they do not.

    Implements CommitWaiter and StallWaiter.
    """

    _first_batch = 0  # the oldest uncommitted batch with its deliveries, or 0
    _last_batch = 0

    def _serve(self, subscriptions: list[Subscription]) -> None:
        journal = self._journal
        changes = journal.change_count
        super()._serve(subscriptions)
        batch = journal.require_commit(changes, self._message.topic_name)
        if batch > self._last_batch and not journal.answers_from_memory:
            self._first_batch = self._first_batch or batch
            self._last_batch = batch
            journal.add_waiter(self)

    def _may_continue(self) -> bool:
        """Wait for a batch that is being written, because a failure revokes only the deliveries in that."""
        return self._first_batch in (0, self._journal.open_batch)

    def _end_if_complete(self) -> None:
        if not self._first_batch:
            super()._end_if_complete()

    def on_commit(self, number: int) -> bool:
        self._first_batch = max(self._first_batch, number + 1) if number < self._last_batch else 0
        self._resume()
        self._end_if_complete()
        return self._first_batch > 0

    def on_stall(self) -> bool:
        return self.on_commit(self._last_batch)

    def on_commit_failed(self, number: int, failure: Exception) -> bool:
        """Give up, and have the message refused. Sessions whose step has committed keep it."""
        if number < self._first_batch:
            return True
        self._journal.revoke(self._message)
        self._fail(failure)
        return False


class RecordedFanOut(FanOut):
    """Serves a final message in a broker with a store. The journal retries a step whose commit fails."""

    def __init__(
        self,
        message: Message,
        subscriptions: list[Subscription],
        deliver: Callable[[Message, Subscription], None],
        journal: Journal,
        unfinished: dict[str, FanOut],
        progress: Progress,
    ) -> None:
        super().__init__(message, subscriptions, deliver, journal, unfinished)
        self._progress = progress

    def _serve(self, subscriptions: list[Subscription]) -> None:
        journal = self._journal
        changes = journal.change_count
        self._progress.record(subscriptions)
        # A session that has reconnected must not see the message until the store knows that it was served.
        outer_gate = journal.delivery_gate_batch
        journal.delivery_gate_batch = journal.require_commit(changes, self._message.topic_name)
        try:
            super()._serve(subscriptions)
        finally:
            journal.delivery_gate_batch = outer_gate
        if not self._remaining:
            self._progress.delete()
