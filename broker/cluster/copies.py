"""Notices when a NATS server no longer keeps its copy of a stream. Service goes on, so nothing else would."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from typing import Any

from broker.runtime.diagnostics import quote
from broker.runtime.timing import monotonic

LASTING_SECONDS = 10.0  # longer than an election, after which all followers seem to be behind
SILENT_NANOSECONDS = 3e9  # a follower answers its leader every second
MAX_LAG = 1000  # operations; a follower under load is always a few behind
UNNAMED = ""  # stands for a server that has been removed and not replaced


class Copies:
    """The followers of one stream, as its leader describes them."""

    def __init__(self, stream_name: str, replicas: int) -> None:
        self.stream_name = stream_name
        self.missing: list[str] = []  # the servers whose copies have been out of date for a while
        self._followers = replicas - 1
        self._behind_since: dict[str, float] = {}

    def observe(self, group: dict[str, Any]) -> None:
        """Take the `cluster` part of JetStream's description of the stream."""
        if not (self._followers and group.get("leader")):
            return
        followers = group.get("replicas") or []
        behind = [each["name"] for each in followers if _is_behind(each)]
        if len(followers) < self._followers:
            behind.append(UNNAMED)
        now = monotonic()
        self._behind_since = {name: self._behind_since.get(name, now) for name in behind}
        self.missing = [name for name, since in self._behind_since.items() if now - since > LASTING_SECONDS]


def _is_behind(follower: dict[str, Any]) -> bool:
    if follower.get("offline"):
        return True
    is_heard = 0 < follower.get("active", 0) < SILENT_NANOSECONDS
    return not follower["current"] and (not is_heard or follower.get("lag", 0) > MAX_LAG)


def describe_missing(streams: Iterable[Copies]) -> dict[str, str]:
    """Return a warning for each server that lacks a copy, by its name."""
    stream_names = defaultdict(list)
    for copies in streams:
        for server in copies.missing:
            stream_names[server].append(copies.stream_name)
    warnings = {}
    for server, names in sorted(stream_names.items()):
        cause = (
            "too few NATS servers have a"
            if server == UNNAMED
            else f"NATS server {quote(server)} has no current"
        )
        warnings[server] = (
            f"{cause} copy of {', '.join(names)}, so losing another server may stop the cluster"
        )
    return warnings
