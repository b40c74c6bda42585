"""Holds one client's packets that promise durability, such as PUBACK, until their journal batch commits."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple, Protocol

from broker.hook.validation import future_error
from broker.packet.message import Message
from broker.session.runs.stored import StoredRun
from broker.store.budget import CLIENT_RESERVE_BYTES, ByteBudget
from broker.store.journal import Journal

# The broker stops reading from a client whose acknowledgements pile up beyond these limits.
MAX_GATED_ACKS: Final = 4096
MAX_UNWRITTEN_BYTES: Final = 8 << 20  # of all publishers; a client with only a few of them is still read
MIN_GATED_MESSAGE_BYTES: Final = 1024  # limits the number of entries that `_is_heavy` visits

MAX_HELD_RUN_LENGTH: Final = 256  # a run is copied whenever it grows

# First bytes of packets.
TYPE_MASK: Final = 0xF0
TYPE_AND_QOS_MASK: Final = 0xF6
PUBLISH: Final = 0x30
PUBLISH_QOS_1: Final = 0x32
PUBACK: Final = 0x40
PUBREL: Final = 0x60
REFUSABLE_ACKS: Final = (0x40, 0x50)  # PUBACK and PUBREC


class HeldAck(NamedTuple):
    """Makes a gated acknowledgement wait for a future as well as for its batch."""

    future: asyncio.Future[None]  # if it fails, a negative acknowledgement is sent instead
    message: Message | None
    encode: Callable[[], bytes | None] | None = None  # returns the final packet once the future is done
    later_messages: list[Message | None] | None = None  # if the entry has grown into a run of PUBACK packets


# What an acknowledgement is for. It is revoked if the disk write fails.
AckSubject = list[Message] | Message | StoredRun | HeldAck | None


class GateEntry:
    """A packet, or a run of packets, that waits for a journal batch."""

    __slots__ = ("batch", "data", "logged", "run_length", "subject")

    def __init__(
        self,
        batch: int,
        data: bytes,
        subject: AckSubject,
        run_length: int,
        logged: asyncio.Future[None] | None = None,
    ) -> None:
        self.batch = batch
        self.data = data
        self.subject = subject
        self.run_length = run_length  # 0 for a packet that is not part of a run
        self.logged = logged  # a run from the fast lane also waits for this, as a `HeldAck` does


def _is_heavy(gate: deque[GateEntry]) -> bool:
    """Return True if the client has published more than a few small messages that wait for the disk."""
    size = 0
    for entry in reversed(gate):
        if entry.data[0] & TYPE_MASK == PUBLISH:
            continue
        subject = entry.subject.message if isinstance(entry.subject, HeldAck) else entry.subject
        if isinstance(subject, StoredRun):
            size += len(subject.packets)
        elif isinstance(subject, Message) and not entry.run_length:
            size += subject.size + MIN_GATED_MESSAGE_BYTES
        else:  # its size is unknown
            return True
        if size > CLIENT_RESERVE_BYTES:
            return True
    return False


class GateOwner(Protocol):
    """The part of `Client` that its gate uses."""

    def promises_storage(self, message: Message) -> bool:
        """Return True if the message must not be acknowledged from memory."""

    def build_negative_ack(self, ack: bytes, message: Message | None, failure: Exception) -> bytes | None:
        """Return the packet to send instead of *ack*, if any. This may close the connection."""


class Gate:
    """The waiting packets, which leave in order. An output queue has a gate only while there are some."""

    __slots__ = ("_budget", "_is_closed", "_owner", "_size", "entries", "has_holds")

    def __init__(self, budget: ByteBudget, owner: GateOwner) -> None:
        self._budget = budget
        self._owner = owner
        self._is_closed = False
        self._size = 0  # the entries' share of the memory budget
        self.entries: deque[GateEntry] = deque()  # oldest first
        self.has_holds = False  # a PUBACK may be waiting for a hook that is in no hurry

    def add(self, entry: GateEntry) -> None:
        self.entries.append(entry)
        if entry.data[0] == PUBACK and (entry.logged is not None or isinstance(entry.subject, HeldAck)):
            self.has_holds = True
        self._adjust_size(len(entry.data))

    @property
    def holds_deliveries(self) -> bool:
        """True if a packet of an outgoing message is waiting."""
        return any(entry.data[0] & TYPE_MASK in (PUBLISH, PUBREL) for entry in self.entries)

    def join_held_puback(self, data: bytes, future: asyncio.Future[None], message: Message | None) -> bool:
        """Add a plain PUBACK to the last gate entry. Return False unless that is one for the same future."""
        if not self.entries:
            return False
        last = self.entries[-1]
        held = last.subject
        if (
            not isinstance(held, HeldAck)
            or held.future is not future
            or last.run_length >= MAX_HELD_RUN_LENGTH
        ):
            return False
        if held.later_messages is not None:
            held.later_messages.append(message)
            last.run_length += 1
        elif last.batch <= 0 and held.encode is None and last.data[:2] == data[:2]:
            last.subject = HeldAck(future, held.message, None, [message])
            last.run_length = 2
        else:
            return False
        last.data += data
        self._adjust_size(len(data))
        return True

    def is_overfull(self, journal: Journal) -> bool:
        """Return True if the broker must stop reading from the client."""
        entries = self.entries
        if (
            journal.disk.unwritten_bytes > MAX_UNWRITTEN_BYTES
            and journal.failure is None
            and _is_heavy(entries)
        ):
            return True
        if self._size <= MAX_GATED_ACKS:  # too few bytes to be worth counting
            return False
        acks_in_runs = sum(entry.run_length for entry in entries if entry.data[0] in REFUSABLE_ACKS)
        return len(entries) + acks_in_runs > MAX_GATED_ACKS

    def release(self, committed_batch: int, send: Callable[[GateEntry], None]) -> asyncio.Future[None] | None:
        """Send the entries up to the first that has to wait. Return the future that it waits for, if any."""
        entries = self.entries
        while entries and entries[0].batch <= committed_batch and not self._is_closed:
            entry = entries[0]
            subject = entry.subject
            failure = None
            if entry.logged is not None:
                if not entry.logged.done():
                    return entry.logged
                failure = future_error(entry.logged)
            elif isinstance(subject, HeldAck):
                if not subject.future.done():
                    return subject.future
                failure = future_error(subject.future)
                if failure is None and subject.encode is not None:
                    data = subject.encode() or entry.data
                    self._adjust_size(len(data) - len(entry.data))
                    entry.data = data
            entries.popleft()
            if failure is None:
                self._adjust_size(-len(entry.data))
                send(entry)
            else:
                entries.extendleft(reversed(self._refuse_entry(entry, failure)))
        return None

    def waive_commits(self, send: Callable[[GateEntry], None]) -> None:
        """Send the QoS 1 messages, and let each PUBACK that promises no storage leave without its commit."""
        remaining: deque[GateEntry] = deque()
        for entry in tuple(self.entries):
            if entry.data[0] & TYPE_AND_QOS_MASK == PUBLISH_QOS_1 and not self._is_closed:
                self._adjust_size(-len(entry.data))
                send(entry)
                continue
            if entry.data[0] == PUBACK and not self._promises_storage(entry.subject):
                entry.batch = 0
            remaining.append(entry)
        self.entries = remaining

    def _promises_storage(self, subject: AckSubject) -> bool:
        if isinstance(subject, HeldAck):
            subject = subject.message
        if isinstance(subject, StoredRun):
            return any(self._owner.promises_storage(message) for message in subject.decode())
        return isinstance(subject, list) or (subject is not None and self._owner.promises_storage(subject))

    def fail(self, batch: int, failure: Exception, send: Callable[[GateEntry], None]) -> None:
        """Turn the acknowledgements of the batches up to *batch* into refusals, and send QoS 1 messages."""
        remaining: deque[GateEntry] = deque()
        for entry in tuple(self.entries):  # a refusal may close the gate, but all messages must be revoked
            if 0 < entry.batch <= batch and entry.data[0] in REFUSABLE_ACKS:
                remaining.extend(self._refuse_entry(entry, failure))
            elif entry.data[0] & TYPE_AND_QOS_MASK == PUBLISH_QOS_1 and not self._is_closed:
                self._adjust_size(-len(entry.data))
                send(entry)
            else:
                remaining.append(entry)
        self.entries = remaining

    def _refuse_entry(self, entry: GateEntry, failure: Exception) -> list[GateEntry]:
        """Revoke the messages that *entry* acknowledges, and return the refusals that replace it."""
        subject = entry.subject
        messages: Sequence[Message | None]
        if isinstance(subject, StoredRun):
            messages = subject.revoke()
        elif isinstance(subject, HeldAck):
            messages = [subject.message, *(subject.later_messages or ())]
        elif isinstance(subject, list):
            messages = subject
        else:
            messages = [subject] * (entry.run_length or 1)
        refusals = []
        start = 0
        for message in messages:
            end = start + 2 + entry.data[start + 1] if entry.run_length else len(entry.data)
            ack = entry.data[start:end]
            start = end
            refusal = self._owner.build_negative_ack(ack, message, failure) or b""
            if not self._is_closed:
                self._adjust_size(len(refusal) - len(ack))
                if refusal:
                    refusals.append(GateEntry(0, refusal, None, 0))
        return refusals

    def close(self) -> None:
        """Send nothing more, and return the memory to the budget."""
        self._is_closed = True
        self._adjust_size(-self._size)

    def _adjust_size(self, change: int) -> None:
        budget = self._budget
        self._size += change
        budget.used += change
        budget.output_bytes += change
