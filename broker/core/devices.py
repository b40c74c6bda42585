"""Remembers each client's last connection, also after it has left."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterator
from math import inf
from typing import Any, Final, NamedTuple, Protocol

from broker.core.denials import MAX_TEXT_CHARACTERS, Denials
from broker.errors import MqttError, ReasonCode
from broker.packet.message import Message
from broker.runtime.bounded import BoundedCache

MAX_REGULAR: Final = 20_000
MAX_VISITORS = 5_000
REGULAR_SECONDS: Final = 60  # a first connection of this length makes a client a regular
UNKNOWN_TIME: Final = -inf


class Visit(NamedTuple):
    """One connection. Its times are on the broker's clock."""

    user_name: str | None
    address: str
    connected_at: float
    active_at: float  # when its last packet arrived
    received: int  # messages from the client
    sent: int  # messages to the client


class Departure(NamedTuple):
    """The last connection of a ClientID that has ended."""

    visit: Visit
    left_at: float
    ended_by: str  # "client", "server" or "network"
    reason: str
    connections: int  # that have ended, including this one
    first_connected_at: float
    node: str = ""  # in a cluster, the name of the node that had the connection, unless that is this one

    @property
    def is_brief(self) -> bool:
        """True for a client that came once and soon left by itself, as a command-line tool does."""
        is_short = self.left_at - self.visit.connected_at < REGULAR_SECONDS
        return self.connections == 1 and is_short and self.ended_by == "client"


class DeviceHistory:
    """The latest departures. Tools that connect once with a random ClientID cannot displace the devices."""

    def __init__(self) -> None:
        # The values are the fields of a Departure and its Visit in one plain tuple, which takes less memory
        # and no time of the garbage collector. The least recent comes first.
        self._regulars: OrderedDict[str, tuple[Any, ...]] = OrderedDict()
        self._visitors: OrderedDict[str, tuple[Any, ...]] = OrderedDict()

    def record(
        self,
        client_id: str,
        visit: Visit,
        now: float,
        ended_by: str,
        reason: str,
        connections: int = 1,
        first_connected_at: float | None = None,
        node: str = "",
    ) -> None:
        client_id = client_id[:MAX_TEXT_CHARACTERS]
        previous = self._regulars.pop(client_id, None) or self._visitors.pop(client_id, None)
        connections += previous[3] if previous else 0
        if first_connected_at is None:
            first_connected_at = previous[4] if previous else visit.connected_at
        is_regular = connections > 1 or now - visit.connected_at >= REGULAR_SECONDS
        table = self._regulars if is_regular else self._visitors
        user_name = visit.user_name and visit.user_name[:MAX_TEXT_CHARACTERS]
        reason = reason[:MAX_TEXT_CHARACTERS]
        table[client_id] = (
            now,
            ended_by,
            reason,
            connections,
            first_connected_at,
            node,
            user_name,
            *visit[1:],
        )
        if len(table) > (MAX_REGULAR if is_regular else MAX_VISITORS):
            table.popitem(last=False)

    def forget(self, client_id: str) -> None:
        self._regulars.pop(client_id, None)
        self._visitors.pop(client_id, None)

    def last_departure(self, client_id: str) -> Departure | None:
        client_id = client_id[:MAX_TEXT_CHARACTERS]
        row = self._regulars.get(client_id) or self._visitors.get(client_id)
        return None if row is None else Departure(Visit(*row[6:]), *row[:6])

    def client_ids(self) -> Iterator[str]:
        """Yield the regulars and then the others, each with the most recent first."""
        yield from reversed(self._regulars)
        yield from reversed(self._visitors)


class EventPublisher(Protocol):
    @property
    def are_wanted(self) -> bool: ...

    def has_lasting_reader(self, client_id: str) -> bool: ...

    def publish(self, state: str, client_id: str, visit: Visit, **details: object) -> None: ...


class OnlineRecorder(Protocol):
    """Stores who is connected, so that the start after a crash can announce them."""

    def record_arrival(self, client_id: str, visit: Visit) -> None: ...

    def record_departure(self, client_id: str) -> None: ...


class Devices:
    """Front ends report here each client that is admitted, and each one that leaves."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self.history = DeviceHistory()
        self.denied_writes = Denials(clock)
        self.denied_reads = Denials(clock)
        # By ClientID, the messages left unacknowledged by a last connection that may have got too many.
        self.floods: BoundedCache[str, int] = BoundedCache(MAX_VISITORS, MAX_TEXT_CHARACTERS)
        self.events: EventPublisher | None = None  # set once the pipeline exists
        self.recorder: OnlineRecorder | None = None  # set if there is a store

    def record_refusal(self, client_id: str, message: Message, error: MqttError) -> None:
        if error.reason == ReasonCode.NOT_AUTHORIZED:
            self.denied_writes.record(client_id, message.topic_name)

    def record_flood(self, client_id: str, count: int) -> None:
        """Update `floods` for a connection that has ended. A *count* of 0 means that it was not flooded."""
        if count:
            self.floods.store(client_id, count)
        else:
            self.floods.pop(client_id, None)

    def forget(self, client_id: str) -> None:
        client_id = client_id[:MAX_TEXT_CHARACTERS]
        self.floods.pop(client_id, None)
        self.history.forget(client_id)
        self.denied_writes.by_client.pop(client_id, None)
        self.denied_reads.by_client.pop(client_id, None)

    def arrive(self, client_id: str, describe: Callable[[], Visit]) -> None:
        self.denied_writes.resolve(client_id)
        self.denied_reads.resolve(client_id)
        if self.events is not None and self.events.are_wanted:
            visit = describe()
            if self.recorder is not None:
                self.recorder.record_arrival(client_id, visit)
            self.events.publish("online", client_id, visit)

    def report_lost(
        self, client_id: str, user_name: str | None, seconds: float, reason: str, node: str
    ) -> None:
        """Note the end of a connection to another node, of which only the user and the length are known."""
        now = self._clock()
        visit = Visit(user_name, "", now - seconds, UNKNOWN_TIME, 0, 0)
        self.history.record(client_id, visit, now, "server", reason, node=node)
        self.announce_departure(client_id, visit, visit.connected_at, "server", reason)

    def leave(self, client_id: str, visit: Visit, ended_by: str, reason: str) -> None:
        now = self._clock()
        self.history.record(client_id, visit, now, ended_by, reason)
        self.announce_departure(client_id, visit, now, ended_by, reason)

    def announce_departure(
        self, client_id: str, visit: Visit, now: float, ended_by: str, reason: str
    ) -> None:
        if self.recorder is not None:
            self.recorder.record_departure(client_id)
        if self.events is not None and self.events.are_wanted:
            self.events.publish(
                "offline",
                client_id,
                visit,
                ended_by=ended_by,
                reason=reason,
                seconds=round(max(0.0, now - visit.connected_at)),
                messages_received=visit.received,
                messages_sent=visit.sent,
            )
