"""Counts refused connections by cause, and remembers the latest ones."""

from __future__ import annotations

import re
from collections import Counter, OrderedDict, deque
from typing import Final, NamedTuple

from broker.errors import MqttError, ReasonCode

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


class Refusals:
    """A cause is the limit that was reached, or else the name of the Reason Code, so there are few."""

    def __init__(self) -> None:
        self.counts: Counter[str] = Counter()
        self.last_at: dict[str, float] = {}  # by cause
        self.recent: deque[Refusal] = deque(maxlen=MAX_RECENT)
        self._by_client: OrderedDict[str, Refusal] = OrderedDict()  # least recent first

    def last_of(self, client_id: str) -> Refusal | None:
        return self._by_client.get(client_id[:MAX_TEXT_CHARACTERS])

    def record(self, now: float, address: str, client_id: str, error: MqttError) -> None:
        text = str(error)
        cause = error.reason.name.lower()
        if error.reason == ReasonCode.QUOTA_EXCEEDED and (setting := FINAL_SETTING.search(text)):
            cause = CAUSES_BY_SETTING.get(setting[1], cause)
        self.counts[cause] += 1
        self.last_at[cause] = now
        client_id = client_id[:MAX_TEXT_CHARACTERS]
        refusal = Refusal(now, address, client_id, cause, text[:MAX_TEXT_CHARACTERS])
        self.recent.append(refusal)
        self._by_client[client_id] = refusal
        self._by_client.move_to_end(client_id)
        if len(self._by_client) > MAX_CLIENTS:
            self._by_client.popitem(last=False)
