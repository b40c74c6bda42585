"""Leases: the exclusive right to read as one client and move its cursors."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

from broker.errors import SessionActive
from broker.runtime.extension import replaceable
from broker.runtime.store_time import StoreTime
from broker.runtime.unix_time import unix_time


@dataclass(eq=False, slots=True)
class Lease:
    """One grant. Cursors refuse changes made with a lease that was released."""

    name: str
    holder: object
    node: str
    connected_at: float  # Unix time, which is only shown
    _leases: Leases = field(repr=False)
    is_held: bool = True

    def release(self) -> None:
        """Give the lease up. Do nothing if it has already ended."""
        self._leases.release(self)


class Leases:
    """The current leases. Their holders live in this process, so leases are not stored or renewed."""

    def __init__(self, node: str, time: StoreTime | None = None) -> None:
        self._node = node
        self._time = time
        self._held: dict[str, Lease] = {}
        self.on_release: Callable[[], None] = lambda: None

    def __iter__(self) -> Iterator[Lease]:
        return iter(tuple(self._held.values()))

    @replaceable
    def get(self, name: str) -> Lease | None:
        """Return the lease on client *name*, or None. In a cluster it only describes the holder."""
        return self._held.get(name)

    def acquire(self, name: str, holder: object = None) -> Lease:
        """Grant the lease on client *name*. Raise SessionActive if it is held."""
        previous = self._held.get(name)
        if previous is not None:
            raise SessionActive(previous.node, previous.connected_at)
        connected_at = 0.0 if self._time is None else unix_time(self._time)
        lease = Lease(name, holder, self._node, connected_at, self)
        self._held[name] = lease
        return lease

    def release(self, lease: Lease) -> None:
        if lease.is_held:
            lease.is_held = False
            del self._held[lease.name]
            self.on_release()
