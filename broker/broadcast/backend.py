"""The interfaces and errors that the broadcast queue's back ends share.

Each message has a *number*, taken from a *counter*. Numbers grow but may have holes. A node's *mark* is
the last number it has read, and its *lock* admits one receiver at a time.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from typing import Literal, Protocol

from broker.errors import BrokerError

Start = Literal["oldest", "newest"]


class ReceiverActive(BrokerError):
    """Another receiver holds the node's lock."""


class QueueUnavailable(BrokerError):
    """The back end did not answer or failed temporarily. The request may have taken effect."""


class PublishTimeout(BrokerError, TimeoutError):
    """A publish was not confirmed in time. The message may or may not be stored."""

    numbers: Sequence[int] = ()
    """The numbers of the leading messages of `publish_many` that were confirmed."""


class LockLost(Exception):
    """The node's lock has expired or was taken over. The receiver handles this."""


class BrokerStopped(Exception):
    """The broker that holds the queue has stopped. The receiver then returns."""


@dataclass(frozen=True, slots=True)
class FeedBacklog:
    """The state of the queue as one node sees it."""

    mark: int
    oldest: int
    """The first number that the node has not missed, or `newest + 1` if the queue is empty."""
    newest: int
    """Below *mark* only if the counter and all stored numbers are."""
    unread: Sequence[int]
    """The next numbers to process, in order."""


@dataclass(frozen=True, slots=True)
class Inventory:
    """The state of the whole queue, without the contents of its messages."""

    counter: int
    numbers: Sequence[int]
    marks: dict[str, int]
    active: set[str]


class Feed(Protocol):
    """One node's access to the queue. Its methods may raise LockLost, QueueUnavailable or BrokerStopped."""

    async def lock(self, start: Start) -> None:
        """Take the node's lock or raise ReceiverActive. *start* applies if the node has no mark."""

    async def poll(self) -> FeedBacklog:
        """Return the backlog. Wait for a change if the previous one was processed completely."""

    async def read(self, number: int) -> bytes | None:
        """Confirm the lock and return a message of the backlog, or None if it has been deleted."""

    async def list_later(self, number: int, limit: int) -> list[int]:
        """Return some of the numbers that the node gets after this one, or none without dead letters."""

    async def read_later(self, number: int) -> bytes | None:
        """Return such a message, or None if it has been deleted."""

    async def set_aside(self, error: str) -> bool:
        """Make a dead letter of the message that was read last. Return False if there are no dead letters."""

    async def write_mark(self, number: int) -> bool:
        """Store the mark. Return False if something else has changed it since `poll`."""

    async def close(self) -> None:
        """Release the lock if it is held."""


class Backend(Protocol):
    """Stores the messages, marks and locks."""

    async def open(self) -> None: ...

    async def close(self) -> None: ...

    def append(self, messages: Sequence[bytes]) -> AsyncIterator[int]:
        """Store *messages* in order, yielding each number once it is confirmed."""

    def feed(self, node: str) -> Feed: ...

    async def inventory(self) -> Inventory: ...

    async def count_excess(self, inventory: Inventory) -> int:
        """Return how many of the oldest messages must go although a node has not read them."""

    async def delete(self, numbers: Sequence[int]) -> None:
        """Delete *numbers*, which are the oldest stored ones."""

    async def forget(self, node: str) -> bool:
        """Delete the node's mark and return whether it had one. Raises ReceiverActive."""
