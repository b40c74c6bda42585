"""The broker's counters, its latest refusals, and the `$SYS` topics that report them."""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from broker.errors import MqttError, QuotaExceeded

SYS_PREFIX: Final = "$SYS/broker/"
MAX_RECENT: Final = 50
MAX_CLIENTS: Final = 10_000  # whose last refusal is remembered
MAX_TEXT_CHARACTERS: Final = 300
# The values of `QuotaExceeded.limit`.
LIMITS: Final = ("memory", "connections", "sessions", "connections_per_address", "connections_per_user")


class Refusal(NamedTuple):
    time: float
    address: str
    client_id: str
    cause: str
    text: str
    times: int  # for this client and text
    user_name: str | None  # unverified, and perhaps a misplaced password, so it must not be logged


class Refusals:
    """A cause is the limit that was reached, or else the name of the Reason Code, so there are few."""

    def __init__(self) -> None:
        self.counts: Counter[str] = Counter()
        self.last_at: dict[str, float] = {}  # by cause
        # By ClientID, or by host for a client without one, and text. The least recent comes first.
        self._recent: OrderedDict[tuple[str, str], Refusal] = OrderedDict()
        self._by_client: OrderedDict[str, Refusal] = OrderedDict()  # least recent first

    @property
    def recent(self) -> list[Refusal]:
        """The latest refusal for each client and cause, with the least recent first."""
        return list(self._recent.values())

    def client_ids(self) -> Iterator[str]:
        """Yield the ClientIDs that were refused, with the most recent first."""
        return reversed(self._by_client)

    def forget(self, client_id: str) -> None:
        self._by_client.pop(client_id[:MAX_TEXT_CHARACTERS], None)

    def last_of(self, client_id: str) -> Refusal | None:
        return self._by_client.get(client_id[:MAX_TEXT_CHARACTERS])

    def record(
        self, now: float, address: str, client_id: str, error: Exception, user_name: str | None = None
    ) -> None:
        """An error other than a MqttError is a failed handshake."""
        text = str(error)
        cause = error.reason.name.lower() if isinstance(error, MqttError) else "handshake"
        if isinstance(error, QuotaExceeded):
            cause = error.limit or cause
        self.counts[cause] += 1
        self.last_at[cause] = now
        client_id = client_id[:MAX_TEXT_CHARACTERS]
        text = text[:MAX_TEXT_CHARACTERS]
        user_name = user_name and user_name[:MAX_TEXT_CHARACTERS]
        key = (client_id or address.rpartition(":")[0], text)
        previous = self._recent.pop(key, None) or self._by_client.get(client_id)
        times = previous.times + 1 if previous is not None and previous.text == text else 1
        refusal = self._recent[key] = Refusal(now, address, client_id, cause, text, times, user_name)
        if len(self._recent) > MAX_RECENT:
            self._recent.popitem(last=False)
        if client_id:
            self._by_client[client_id] = refusal
            self._by_client.move_to_end(client_id)
            if len(self._by_client) > MAX_CLIENTS:
                self._by_client.popitem(last=False)


class Stats:
    """Counters since the broker started. Only the event loop's thread writes them, so they need no lock.

    Attributes:
        connections (int): Connections that a listener accepted.
        connections_refused (int): Connections that were refused.
        bytes_received (int): Bytes from clients.
        bytes_sent (int): Bytes to clients.
        messages_received (int): Incoming packets of every type.
        messages_sent (int): Outgoing packets of every type.
        publish_received (int): Incoming PUBLISH packets.
        publish_sent (int): Outgoing PUBLISH packets.
        dropped (Counter[str]): Dropped messages by reason.
        drops (int): The sum of `dropped`.
        started_at (float): The start time on the broker's clock.
    """

    __slots__ = (
        "busy",
        "bytes_received",
        "bytes_sent",
        "connections",
        "connections_refused",
        "counts_payloads",
        "dropped",
        "drops",
        "feeding",
        "messages_received",
        "messages_sent",
        "payload_received",
        "payload_sent",
        "probes",
        "publish_received",
        "publish_sent",
        "refusals",
        "sessions_expired",
        "started_at",
    )

    def __init__(self, started_at: float, counts_payloads: bool = False) -> None:
        self.started_at = started_at
        self.connections = 0
        self.connections_refused = 0
        self.probes = 0  # connections that ended without sending anything
        self.sessions_expired = 0
        self.refusals = Refusals()
        self.bytes_received = 0
        self.bytes_sent = 0
        self.messages_received = 0
        self.messages_sent = 0
        self.publish_received = 0
        self.publish_sent = 0
        self.counts_payloads = counts_payloads  # which takes time for each message
        self.payload_received = 0  # bytes
        self.payload_sent = 0
        self.dropped: Counter[str] = Counter()
        self.drops = 0
        self.busy = 0  # clients whose packets wait for the next iteration of the event loop
        self.feeding = 0  # clients that are currently receiving a retained feed

    def count_payloads(self, size: int, copies: int) -> None:
        """Count *size* bytes of payload that were received, and sent to *copies* subscribers."""
        self.payload_received += size
        self.payload_sent += size * copies

    def drop(self, reason: str, count: int = 1) -> None:
        """Count dropped messages."""
        self.dropped[reason] += count
        self.drops += count

    def refuse(
        self, now: float, address: str, client_id: str, error: Exception, user_name: str | None = None
    ) -> None:
        """Count one refused connection."""
        self.connections_refused += 1
        self.refusals.record(now, address, client_id, error, user_name)


def sys_values(stats: Stats, gauges: Mapping[str, object], now: float) -> dict[str, str]:
    """Return the value of each `$SYS/broker/` topic. *gauges* adds current values, such as table sizes."""
    values: dict[str, object] = {
        "uptime": int(now - stats.started_at),
        "connections/total": stats.connections,
        "connections/refused": stats.connections_refused,
        "bytes/received": stats.bytes_received,
        "bytes/sent": stats.bytes_sent,
        "messages/received": stats.messages_received,
        "messages/sent": stats.messages_sent,
        "publish/messages/received": stats.publish_received,
        "publish/messages/sent": stats.publish_sent,
        "publish/messages/dropped": stats.drops,
        **{f"dropped/{reason}": count for reason, count in sorted(stats.dropped.items())},
        **{f"refused/{cause}": count for cause, count in sorted(stats.refusals.counts.items())},
        **gauges,
    }
    return {SYS_PREFIX + name: str(value) for name, value in values.items()}
