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
    return not follower["current"] and (not _is_heard(follower) or follower.get("lag", 0) > MAX_LAG)


def _is_heard(follower: dict[str, Any]) -> bool:
    silence = follower.get("active", 0)  # 0 means either never or just now
    return bool(silence < SILENT_NANOSECONDS if silence else follower["current"])


def is_from_leader(group: dict[str, Any]) -> bool:
    """Return True if a description with this `cluster` part comes from the stream's present leader.

    A server that misses its leader describes its own copy, however old. A leader that is cut off answers
    for up to 20 s, although the others may elect a new one after 4 s.
    """
    followers = group.get("replicas") or []
    if not followers:
        return True
    names = {each["name"] for each in followers}
    if not group.get("leader") or group["leader"] in names:  # only a leader leaves the leader out
        return False
    return 2 * sum(map(_is_heard, followers)) >= len(followers)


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
