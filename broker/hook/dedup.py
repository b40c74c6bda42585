"""Acknowledge repeated messages without routing them again. See docs/reference/hook-rules.md.

A producer numbers its messages in the User Property `producer`. Its mark is the last routed (batch, n). The
mark is committed with the message, so one PUBACK confirms both.

A message after a gap is refused. Otherwise the missing message would be below the mark when it is retried,
and would be lost. For the same reason, a repeated batch is refused if its checksum differs.
"""

from __future__ import annotations

import json
import logging
import re
from collections import OrderedDict
from typing import NamedTuple, NoReturn
from zlib import crc32

from broker.errors import AcknowledgeOnly, ImplementationSpecificError
from broker.hook.base import BrokerApi, ClientInfo, HookBase, Notes
from broker.packet.message import Message

log = logging.getLogger("broker.hook")

PROPERTY = "producer"
END_PROPERTY = "producer-end"  # optional, on the last message of a batch
SHAPE = re.compile(r"([^:]{1,256}/[0-9]{1,9}):([0-9]{1,18}):([0-9]{1,18})", re.DOTALL)


class Claim(NamedTuple):
    """The parsed `producer` property of a message."""

    producer: str
    batch: int
    n: int


class Mark:
    """The last routed position of a producer. *n* is -1 if no message of *batch* has been routed."""

    __slots__ = ("again", "again_crc", "batch", "crc", "key", "n", "said", "trail", "turn")

    def __init__(
        self, batch: int, n: int, turn: int, crc: int = -1, trail: dict[int, int] | None = None
    ) -> None:
        self.batch = batch
        self.n = n
        self.turn = turn  # grows with every change of any mark: the order in which they are forgotten
        self.crc = crc  # over the batch up to n; -1: not known
        self.trail = trail or {}  # the CRC at n = 0, 1, 3, 7, ...
        self.key = ""  # of its note
        self.said = ""  # the serialized trail, or empty if it is out of date
        # While a batch is repeated: the next n (-1 after a mismatch) and the CRC so far.
        self.again, self.again_crc = 0, 0

    def route(self, batch: int, n: int, message: Message) -> None:
        """Advance to the next position and update the checksums."""
        if n == 0:
            self.trail, before = {}, 0
        else:
            before = self.again_crc if self.again == n else self.crc
        self.batch, self.n, self.again = batch, n, 0
        self.crc = -1 if before < 0 else crc_of(message, before)
        if n & (n + 1) == 0:
            self.said = ""
            if self.crc >= 0:
                self.trail[n] = self.crc

    def back_to(self, n: int) -> None:
        """Move the mark back to *n*."""
        self.n, self.crc, self.again = n, self.trail.get(n, -1), 0
        self.trail, self.said = {at: crc for at, crc in self.trail.items() if at <= n}, ""

    def is_copy(self, batch: int, n: int, message: Message) -> bool:
        """Return False if *message*, at or below the mark, is known to differ from the routed one."""
        if n and self.again < 0:
            return False
        if batch != self.batch or (n and n != self.again):
            self.again = 0  # only a repeat from n = 0 can be verified
            return True
        found = self.again_crc = crc_of(message, self.again_crc if n else 0)
        known = self.crc if n == self.n else self.trail.get(n, -1)
        same = known in (found, -1)
        self.again = n + 1 if same else -1
        return same

    def note(self) -> bytes:
        """Serialize the mark for the store."""
        if not self.said:
            self.said = "".join([f" {at}:{crc}" for at, crc in self.trail.items()])
        return f"{self.batch} {self.n} {self.turn} {self.crc}{self.said}".encode()


def mark_of(note: bytes) -> Mark:
    """Parse the result of `Mark.note`. Raise ValueError if it is invalid."""
    batch, n, turn, *rest = note.decode().split()
    crc, *trail = rest or ["-1"]
    pairs = (each.partition(":") for each in trail)
    return Mark(int(batch), int(n), int(turn), int(crc), {int(at): int(known) for at, _, known in pairs})


def crc_of(message: Message, before: int) -> int:
    return crc32(message.payload, crc32(message.topic_name.encode(), before))


def claim_of(message: Message) -> Claim | None:
    """Return the message's Claim, or None. Raise ImplementationSpecificError if it is ambiguous."""
    values = [value for name, value in message.properties.get("user_property", ()) if name == PROPERTY]
    found = [match for value in values if (match := SHAPE.fullmatch(value))]
    if not found:
        return None
    if len(values) > 1:
        raise refusal(f"{len(values)} user properties {PROPERTY}")
    producer, batch, n = found[0].groups()
    return Claim(producer, int(batch), int(n))


def is_end_of_batch(message: Message) -> bool:
    return any(name == END_PROPERTY for name, _ in message.properties["user_property"])


def refusal(text: str) -> ImplementationSpecificError:
    return ImplementationSpecificError(text, reason_string=text)


class Dedup(HookBase):
    """A hook that acknowledges [duplicates](../python/hooks.md#drop-duplicate-messages) without routing them.

    It tracks up to *maximum_producers* producers.

    Attributes:
        routed (int): Numbered messages that were routed.
        duplicates (int): Repeats that were discarded.
        gaps (int): Messages refused because an earlier one is missing.
        changed (int): Messages refused because a repeated batch differed.
        ignored (int): Messages whose `producer` property has another format.
        forgotten (int): Producers evicted at the limit.
    """

    id = "dedup"

    def __init__(self, maximum_producers: int = 10_000) -> None:
        self.maximum_producers = maximum_producers
        self.routed = self.duplicates = self.gaps = self.changed = self.ignored = self.forgotten = 0
        self._notes: Notes | None = None
        self._users: dict[str | None, OrderedDict[str, Mark]] = {}
        self._count = self._turn = 0

    def __len__(self) -> int:
        """Producers that are remembered."""
        return self._count

    def init(self, broker: BrokerApi) -> None:  # (does not wait)
        """Load the marks from the store."""
        self._users.clear()
        self._count = self._turn = 0
        notes = broker.notes(self.id)
        self._notes = notes if notes.durable else None
        found = []
        for key, value in notes.items():
            try:
                user, producer = json.loads(key)
                mark = mark_of(value)
            except (ValueError, TypeError):
                log.error("dedup: deleting an invalid stored position: %.200r", key)
                notes.delete(key)
                continue
            found.append((mark.turn, user, producer, mark))
        for turn, user, producer, mark in sorted(found, key=lambda each: each[0]):
            self._add(user, producer, mark)
            self._turn = turn

    # ---- messages

    def on_accepted(self, client: ClientInfo, message: Message) -> None:
        """Raise AcknowledgeOnly for a duplicate and ImplementationSpecificError for a gap."""
        if "user_property" not in message.properties:
            return
        claim = claim_of(message)
        if claim is None:
            self._ignore(client, message)
            return
        producer, batch, n = claim
        mark = self._mark(client.user_name, producer)
        if mark is not None and (batch, n) <= (mark.batch, mark.n):
            if not mark.is_copy(batch, n, message):
                self._refuse_changed(claim)
            if (batch, n) < (mark.batch, mark.n) and is_end_of_batch(message):
                self._refuse_early_end(claim, mark)
            self.duplicates += 1
            raise AcknowledgeOnly(f"{producer}:{batch}:{n} was routed before")
        if mark is not None and n and mark.again < 0:
            self._refuse_changed(claim)
        expected = mark.n + 1 if mark is not None and batch == mark.batch else 0
        if n != expected:
            self.gaps += 1
            raise refusal(f"{producer}:{batch}:{expected} must come before {n}; begin the batch again")
        if self._notes is not None:
            self._notes.check()
        if mark is None:
            mark = Mark(batch, -1, 0)
            self._add(client.user_name, producer, mark)
        mark.route(batch, n, message)
        self._changed(client.user_name, producer, mark)
        self.routed += 1

    def on_taken_back(self, client: ClientInfo, message: Message) -> None:
        """Move the mark back, so that a retry of the refused message is routed."""
        if "user_property" not in message.properties or (claim := claim_of(message)) is None:
            return
        mark = self._mark(client.user_name, claim.producer)
        if mark is not None and claim.batch == mark.batch and claim.n <= mark.n:
            mark.back_to(claim.n - 1)
            self._changed(client.user_name, claim.producer, mark)
            self.routed -= 1

    def _refuse_changed(self, claim: Claim) -> NoReturn:
        self.changed += 1
        text = "does not repeat what was sent: rows, their order and their partitions must be the same"
        raise refusal(f"{claim.producer}:{claim.batch}:{claim.n} {text}")

    def _refuse_early_end(self, claim: Claim, mark: Mark) -> NoReturn:
        """Refuse an older or shorter batch: its checksum is unknown, so it may have been dropped unseen."""
        self.changed += 1
        raise refusal(
            f"{claim.producer}:{claim.batch}:{claim.n} does not repeat what was sent: the producer has "
            f"reached {mark.batch}:{mark.n}; use a new producer name for new messages"
        )

    def _ignore(self, client: ClientInfo, message: Message) -> None:
        for name, value in message.properties["user_property"]:
            if name == PROPERTY:
                if not self.ignored:
                    text = "dedup: ignoring producer %.100r of %.100r: expected name/partition:batch:n"
                    log.warning(text, value, client.client_id)
                self.ignored += 1
                return

    # ---- marks

    def _mark(self, user: str | None, producer: str) -> Mark | None:
        marks = self._users.get(user)
        return None if marks is None else marks.get(producer)

    def _changed(self, user: str | None, producer: str, mark: Mark) -> None:
        self._turn += 1
        mark.turn = self._turn
        self._users[user].move_to_end(producer)
        if self._notes is not None:
            mark.key = mark.key or key_of(user, producer)
            self._notes.put(mark.key, mark.note())

    def _add(self, user: str | None, producer: str, mark: Mark) -> None:
        while self._count >= self.maximum_producers:
            self._forget(user)
        self._users.setdefault(user, OrderedDict())[producer] = mark
        self._count += 1

    def _forget(self, user: str | None) -> None:
        """Evict a producer of *user* if that user has a fair share, otherwise of the user with the most.

        The evicted producer can restart at `n` = 0 of any batch.
        """
        users = self._users
        mine = users.get(user, ())
        if len(mine) < self.maximum_producers // (len(users) + (user not in users)):
            user = max(users, key=lambda each: len(users[each]))  # linear, but bounded by the fair share
        elif not mine:  # more users than places: evict the least recently seen producer
            user = min(users, key=lambda each: next(iter(users[each].values())).turn)
        producer, _ = users[user].popitem(last=False)
        if not users[user]:
            del users[user]
        self._count -= 1
        if not self.forgotten:
            log.warning("dedup: more than %d producers: the oldest are forgotten", self.maximum_producers)
        self.forgotten += 1
        if self._notes is not None:
            self._notes.delete(key_of(user, producer))


def key_of(user: str | None, producer: str) -> str:
    return json.dumps([user, producer], ensure_ascii=False)
