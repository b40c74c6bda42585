"""Choose the member of a Shared Subscription that receives each message [MQTT5 4.8.2]."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from enum import IntEnum
from typing import Any, Final, Generic, Literal, TypeVar
from zlib import crc32

from broker.topic.subscription import Subscriber, Subscription

S = TypeVar("S", bound=Subscriber)
Choice = Literal["round_robin", "sticky", "hash"]


class MemberReadiness(IntEnum):
    """A member's ability to take a message now. The lowest value is preferred."""

    READY = 0  # connected, the packet fits, and (QoS above 0) a slot is free
    FULL = 1  # connected, but it has to wait for a slot
    OFFLINE = 2  # not connected, and its session would queue it
    CONGESTED = 3  # its queue is full, but it would keep the message
    REFUSES = 4  # it cannot take the message


# Looking up an enum member is slow on Python 3.11.
READY: Final = MemberReadiness.READY
OFFLINE: Final = MemberReadiness.OFFLINE
REFUSES: Final = MemberReadiness.REFUSES


class SharedGroup(Generic[S]):
    """The members that share one Share Name and Topic Filter.

    Only the tree adds and removes members, under its lock. `choose` needs no lock, because its list only
    grows or gains holes. At worst, a race between two threads chooses the same member twice.
    """

    __slots__ = ("_parent", "_places", "_present", "_ring", "next_place", "share_name", "topic_filter")

    def __init__(self, share_name: str, topic_filter: str) -> None:
        self.share_name = share_name
        self.topic_filter = topic_filter  # without the share prefix
        self._ring: list[tuple[S, Subscription] | None] = []  # None: a hole where a member left
        self._places: dict[S, int] = {}
        self.next_place = 0  # in the ring; the search for the next member starts here
        self._parent: SharedGroup[S] | None = None  # the group of which this is a subset
        self._present: tuple[int, list[int]] | None = None  # see `note_absent`

    def __len__(self) -> int:
        return len(self._places)

    def __contains__(self, subscriber: object) -> bool:
        return subscriber in self._places

    def __iter__(self) -> Iterator[tuple[S, Subscription]]:
        """Yield the members in the order in which they joined."""
        for member in self._ring:
            if member is not None:
                yield member

    def join(self, subscriber: S, subscription: Subscription) -> bool:
        """Append a member, or replace an existing member's subscription and return True."""
        self._present = None
        place = self._places.get(subscriber)
        if place is not None:
            self._ring[place] = (subscriber, subscription)
            return True
        self._places[subscriber] = len(self._ring)
        self._ring.append((subscriber, subscription))
        return False

    def leave(self, subscriber: S) -> bool:
        """Remove a member in amortized constant time. Return False if it was not a member."""
        place = self._places.pop(subscriber, None)
        if place is None:
            return False
        self._present = None
        self._ring[place] = None
        if len(self._ring) > 2 * len(self._places):
            self._close_holes()
        return True

    def note_absent(self, generation: int, is_absent: Callable[[Subscription], bool]) -> None:
        """Find the members that are connected, unless that is known for this *generation* of connections."""
        if self._present is None or self._present[0] != generation:
            ring = enumerate(self._ring)
            self._present = generation, [at for at, member in ring if member and not is_absent(member[1])]

    def choose(
        self,
        message: Any,
        excluding: S | None = None,
        choice: Choice = "round_robin",
        key: str = "",
        generation: int = -1,
    ) -> tuple[S, Subscription] | None:
        """Return the member that receives *message*, or None if all refuse it.

        Members of the best readiness take turns: no member is chosen twice while another stays READY. The
        search ends at the first READY member. `sticky` starts it at the previous choice, and `hash` at a
        place derived from *key*. *excluding* skips a member that is handing the message back. With the
        *generation* of `note_absent`, absent members are asked only if no other is READY or FULL.
        """
        ring = self._ring
        start = self.next_place if choice == "round_robin" else self._start(choice, key)
        present = self._present
        place = -1
        best_possible: int = READY
        if present is not None and present[0] == generation:
            places = present[1]
            place = _search(ring, places, bisect_left(places, start), message, excluding, READY, OFFLINE)
            best_possible = OFFLINE
        if place < 0:
            place = _search(ring, range(len(ring)), start, message, excluding, best_possible, REFUSES)
            if place < 0:
                return None
        self.next_place = place + 1
        if self._parent is not None:  # a subset may be used only once, and the next must continue here
            self._parent.next_place = place + 1
        return ring[place]

    def rotation(self) -> list[tuple[Subscription, int]]:
        """For each value of `next_place`, return the round-robin choice and the value that follows it.

        This assumes that the member is ready. A subset has no rotation, because it also moves its group.
        """
        members = [(entry[1], place + 1) for place, entry in enumerate(self._ring) if entry is not None]
        if self._parent is not None or not members:
            return []
        turns: list[tuple[Subscription, int]] = []
        for member in members:
            turns += [member] * (member[1] - len(turns))
        return turns + [members[0]] * (len(self._ring) + 1 - len(turns))

    def _start(self, choice: Choice, key: str) -> int:
        if choice == "sticky":
            return max(self.next_place - 1, 0)
        if choice == "hash" and self._ring:
            return crc32(key.encode()) % len(self._ring)
        return self.next_place

    def subset(self, includes: Callable[[S], bool]) -> SharedGroup[S]:
        """Return a group of only some members. It is valid until a member joins or leaves."""
        places = {member: place for member, place in self._places.items() if includes(member)}
        if len(places) == len(self._places):
            return self
        subset: SharedGroup[S] = SharedGroup(self.share_name, self.topic_filter)
        subset._ring = [entry if entry is not None and entry[0] in places else None for entry in self._ring]
        subset._places = places
        subset.next_place = self.next_place
        subset._parent = self
        return subset

    def others(self, subscriber: S) -> Iterator[tuple[S, Subscription]]:
        """Yield the members except *subscriber*."""
        return (member for member in self if member[0] is not subscriber)

    def _close_holes(self) -> None:
        before = sum(member is not None for member in self._ring[: self.next_place])
        self._ring = [member for member in self._ring if member is not None]
        self._places = {member[0]: place for place, member in enumerate(self)}
        self.next_place = before


def _search(
    ring: list[tuple[S, Subscription] | None],
    places: Sequence[int],
    start: int,
    message: Any,
    excluding: S | None,
    best_possible: int,
    best: int,
) -> int:
    """Return the first of the readiest *places*, going round from *start*, or -1 if none beats *best*."""
    chosen = -1
    size = len(places)
    if start >= size:  # also after a racing leave has shrunk the ring
        start = 0
    for step in range(size):
        at = places[(start + step) % size]
        member = ring[at]
        if member is None or member[0] is excluding:
            continue
        readiness = member[0].turn(message, member[1])
        if readiness < best:
            chosen = at
            best = readiness
            if readiness <= best_possible:
                break
    return chosen
