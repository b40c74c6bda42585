"""Remembers when broadcasts from a Redis channel may have been lost, because no log shows that.

A gap has the moment at which it ended, and concerns one stream or all of them. Clients that are connected at
that moment are told at once. Other clients are told when they ask for a history that begins before it.

A break in the subscription is a gap in all streams, unless the application is known to broadcast only with
`redisx`, whose entries wait in Redis. Each start is such a break, so only that knowledge is stored.
"""

from __future__ import annotations

from collections.abc import Callable

from broker.core.state import Core
from broker.runtime.extension import replaceable

ALL_STREAMS = ""
MAX_GAPS = 10_000  # beyond this, one gap in all streams replaces them
ADAPTER_NOTE = "$cable-redis/adapter"  # ONLY_REDISX, or the store time of a recent broadcast by pub/sub
ONLY_REDISX = b"redisx"
RENEW_SECONDS = 3600
RETIRED_SECONDS = 25 * 3600  # after this long without pub/sub, an application has changed its adapter


class Gaps:
    def __init__(self, core: Core, tell_clients: Callable[[str], None]) -> None:
        """*tell_clients* gets a Topic Name, or ALL_STREAMS."""
        self._core = core
        self._tell_clients = tell_clients
        self._ends_ms: dict[str, int] = {}  # by Topic Name, in store time

    def latest_end(self, topic_name: str) -> float | None:
        """Return the first Unix time after all gaps of a stream, or None if it has none."""
        names = [name for name in (topic_name, ALL_STREAMS) if name in self._ends_ms and self._counts(name)]
        if not names:
            return None
        return self._core.store_time.to_unix_ms(max(self._ends_ms[name] for name in names) + 1) / 1000

    def _counts(self, topic_name: str) -> bool:
        return topic_name != ALL_STREAMS or self.read_adapter() != ONLY_REDISX

    def begin_break(self) -> None:
        """Reject the histories from before now. Call `record` when the break is over.

        Later histories are confirmed meanwhile, or a page that reloads at each rejection would never rest.
        """
        self._ends_ms[ALL_STREAMS] = self._core.store_time.now_ms()

    def record(self, topic_name: str = ALL_STREAMS) -> None:
        """Record a gap that ends now."""
        if len(self._ends_ms) >= MAX_GAPS:
            topic_name = ALL_STREAMS
        end_ms = self._core.store_time.now_ms()
        self.share(topic_name, end_ms)
        self._apply(topic_name, end_ms)

    @replaceable
    def share(self, topic_name: str, end_ms: int) -> None:
        """Pass a gap on to the other nodes of a cluster."""

    def _apply(self, topic_name: str, end_ms: int) -> None:
        if topic_name == ALL_STREAMS:
            self._ends_ms = {name: each for name, each in self._ends_ms.items() if each > end_ms}
        self._ends_ms[topic_name] = end_ms
        if self._counts(topic_name):
            self._tell_clients(topic_name)

    # ---- the application's adapter

    def note_pubsub(self) -> None:
        """Record that a broadcast has come by pub/sub."""
        if not self._has_seen_pubsub(RENEW_SECONDS):
            has_trusted_breaks = self.read_adapter() == ONLY_REDISX
            self.write_adapter(b"%d" % self._core.store_time.now())
            if has_trusted_breaks:
                self.record()

    def note_redisx(self) -> None:
        """Record that a broadcast has come from the Redis stream."""
        if self.read_adapter() != ONLY_REDISX and not self._has_seen_pubsub(RETIRED_SECONDS):
            self.write_adapter(ONLY_REDISX)

    def _has_seen_pubsub(self, seconds: float) -> bool:
        note = self.read_adapter()
        return note.isdigit() and self._core.store_time.now() - int(note) < seconds

    @replaceable
    def read_adapter(self) -> bytes:
        """Return the value that ADAPTER_NOTE describes, or nothing before the first broadcast."""
        return self._core.notes.get(ADAPTER_NOTE) or b""

    @replaceable
    def write_adapter(self, value: bytes) -> None:
        """Keep that value for later starts."""
        self._core.notes.put(ADAPTER_NOTE, value)
