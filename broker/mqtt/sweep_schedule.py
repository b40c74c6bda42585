"""Chooses the clients that a sweep checks, so that idle connections cost nothing.

A *watched* client is checked by every sweep. Clients start out watched, and are watched again when they get
state with a timeout or memory to release: an incomplete packet, unsent bytes, or messages in their session.
All others have only their Keep Alive left. They are *parked* until the second in which it could run out.
Packets do not move a parked client: when its time comes, it is checked and parked again.
"""

from __future__ import annotations

import heapq
from collections import OrderedDict
from collections.abc import Iterator
from typing import Final

from broker.mqtt.client import Client

# Lists take a fraction of the memory of sets, and a short one is quick to search when a client leaves.
MAX_GROUP_CLIENTS: Final = 128


class SweepSchedule:
    """The watched and the parked clients of one server."""

    def __init__(self) -> None:
        self._watched: dict[Client, None] = {}
        self._unchecked: OrderedDict[Client, None] = OrderedDict()  # by the sweeps in progress
        self._parked: dict[int, list[list[Client]]] = {}  # groups of clients, by second
        self._seconds: list[int] = []  # a heap of the keys of `_parked`

    def watch(self, client: Client) -> None:
        """Have the next sweep check *client*."""
        if not client.read_finished:
            self._watched[client] = None

    def park(self, client: Client, deadline: float) -> None:
        """Have *client* checked no later than *deadline*, which must not precede an earlier call's."""
        if client.parked_in is not None:
            return
        second = int(deadline // 1)
        groups = self._parked.get(second)
        if groups is None:
            groups = self._parked[second] = [[]]
            heapq.heappush(self._seconds, second)
        elif len(groups[-1]) >= MAX_GROUP_CLIENTS:
            groups.append([])
        client.parked_in = groups[-1]
        client.parked_in.append(client)

    def remove(self, client: Client) -> None:
        """Forget a client whose connection has ended."""
        self._watched.pop(client, None)
        if client.parked_in is not None:
            client.parked_in.remove(client)
            client.parked_in = None

    def due(self, now: float) -> Iterator[Client | None]:
        """Yield the clients to check, and None between other steps. They stay watched until `unwatch`."""
        while self._seconds and self._seconds[0] <= now:
            groups = self._parked[self._seconds[0]]
            for client in groups.pop():
                client.parked_in = None
                self._watched[client] = None
            if not groups:
                del self._parked[heapq.heappop(self._seconds)]
            yield None
        self._watched = dict.fromkeys(list(self._watched))  # a dictionary does not shrink by itself
        # A sweep that overlaps with the previous one shares its queue, so that the work cannot pile up.
        self._unchecked.update(self._watched)
        while self._unchecked:
            client = self._unchecked.popitem(last=False)[0]
            yield client if client in self._watched else None
        self._unchecked.clear()

    def unwatch(self, client: Client) -> None:
        self._watched.pop(client, None)
