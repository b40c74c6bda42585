"""Counts refused connections by cause, and remembers the latest ones."""

from __future__ import annotations

import re
from collections import Counter, OrderedDict
from collections.abc import Iterator
from typing import Final, NamedTuple

from broker.errors import MqttError

MAX_RECENT: Final = 50
MAX_CLIENTS: Final = 10_000  # whose last refusal is remembered
MAX_TEXT_CHARACTERS: Final = 300
# All of these refuse with Quota Exceeded. The error's text ends with the setting.
CAUSES_BY_SETTING: Final = {
    "maximum_bytes": "memory",
    "maximum_connections": "connections",
    "maximum_sessions": "sessions",
    "maximum_connections_per_address": "connections_per_address",
    "maximum_connections_per_user": "connections_per_user",
}
FINAL_SETTING: Final = re.compile(r"\(capacity\.(\w+)(?: = \d+)?\)$")


class Refusal(NamedTuple):
    time: float
    address: str
    client_id: str
    cause: str
    text: str
    times: int  # for this client and text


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

    def last_of(self, client_id: str) -> Refusal | None:
        return self._by_client.get(client_id[:MAX_TEXT_CHARACTERS])

    def record(self, now: float, address: str, client_id: str, error: Exception) -> None:
        """An error other than a MqttError is a failed handshake."""
        text = str(error)
        cause = error.reason.name.lower() if isinstance(error, MqttError) else "handshake"
        if cause == "quota_exceeded" and (setting := FINAL_SETTING.search(text)):
            cause = CAUSES_BY_SETTING.get(setting[1], cause)
        self.counts[cause] += 1
        self.last_at[cause] = now
        client_id = client_id[:MAX_TEXT_CHARACTERS]
        text = text[:MAX_TEXT_CHARACTERS]
        key = (client_id or address.rpartition(":")[0], text)
        previous = self._recent.pop(key, None) or self._by_client.get(client_id)
        times = previous.times + 1 if previous is not None and previous.text == text else 1
        refusal = self._recent[key] = Refusal(now, address, client_id, cause, text, times)
        if len(self._recent) > MAX_RECENT:
            self._recent.popitem(last=False)
        if client_id:
            self._by_client[client_id] = refusal
            self._by_client.move_to_end(client_id)
            if len(self._by_client) > MAX_CLIENTS:
                self._by_client.popitem(last=False)
