"""After all the coming and going every table is as it was, and so is the process.

pytest tests/system/soak --soak-seconds 600
"""

from __future__ import annotations

import asyncio
import json
import random
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from broker.core.devices import MAX_REGULAR, MAX_VISITORS
from broker.core.rate_limits import MAX_TRACKED_CLIENT_IDS
from broker.core.sink import MAX_CACHED_TOPICS
from broker.errors import ReasonCode
from broker.mqtt.client_state import MAX_INTERNED_OPTIONS
from broker.mqtt.fastlane.properties import MAX_CACHED_PROPERTY_BLOCKS
from broker.operations.admin.drops import MAX_ENTRIES
from broker.operations.admin.rates import COUNTERS, SERIES
from broker.packet.properties import PropertyBlocks
from broker.packet.reader import SPARE
from broker.packet.wire import TopicNames
from broker.runtime.diagnostics import MAX_LINES_PER_INTERVAL
from broker.session.flow_control import MAX_SLOWDOWNS
from broker.session.inflight import MAX_SHARED_EMPTY_TABLES
from broker.stats import MAX_CLIENTS, MAX_RECENT, Refusal
from broker.store.sqlite import CHECKPOINT_PAGES
from broker.topic.subscription import MAX_CACHED_OPTIONS
from broker.topic.tree import MAX_CACHED_ROUTES, MAX_COMMON_ROUTES
from broker.transport.base import MAX_CACHED_PEERS, Peer
from broker.transport.poller import SAMPLED_WAKEUPS
from tests.system.soak.census import census
from tests.system.soak.churn import churn

ROOT = Path(__file__).parents[3]
WARM_UP = 0.25  # of all the time: caches fill, and the interpreter takes what it will keep
CALM = 20.0  # seconds for sessions, messages and connections to end; they need two or three
GROWTH = 24 << 20  # bytes that the process may grow
DEVICE_FIELDS = 10  # in each entry of the history
RATE_SAMPLES = sum(count + 1 for _, count in SERIES.values())
MEMORY = "resident"  # bytes, among the sizes

# What may be larger than at the start, and by how much at most.
BOUNDED: dict[str, int] = {
    "TopicNames": TopicNames.MAXIMUM,
    **dict.fromkeys(("SubscriptionTree.routes", "Route", "all Route"), MAX_CACHED_ROUTES),
    "MessageRouter._unrestricted_routes": MAX_CACHED_ROUTES,  # another name for `SubscriptionTree.routes`
    **dict.fromkeys(("Refusals.counts", "Refusals.last_at"), 20),  # causes
    "Refusals._recent": MAX_RECENT,
    "Refusals._recent[]": 2 * MAX_RECENT,  # a key is a pair
    **dict.fromkeys(("FlowControl.slowdowns", "Slowdown", "all Slowdown"), MAX_SLOWDOWNS),
    "FlowControl.slowdowns[]": 2 * MAX_SLOWDOWNS,
    "DeviceHistory._regulars": MAX_REGULAR,
    "DeviceHistory._regulars[]": DEVICE_FIELDS * MAX_REGULAR,
    "DeviceHistory._visitors": MAX_VISITORS,
    "DeviceHistory._visitors[]": DEVICE_FIELDS * MAX_VISITORS,
    "Devices.floods": MAX_VISITORS,
    "Refusals._by_client": MAX_CLIENTS,
    "Refusal": MAX_RECENT * len(Refusal._fields),
    **dict.fromkeys(
        ("TakeoverLimiter._histories", "TakeoverHistory", "all TakeoverHistory"), MAX_TRACKED_CLIENT_IDS
    ),
    **dict.fromkeys(("Stats.dropped", "LogLimiter._intervals", "_Interval", "all _Interval"), 20),  # reasons
    "_Interval.subjects": 20 * MAX_LINES_PER_INTERVAL,
    # A cause or a subject can be a pair.
    "LogLimiter._intervals[]": 2 * 20,
    "_Interval.subjects[]": 2 * 20 * MAX_LINES_PER_INTERVAL,
    "ReasonCode": len(ReasonCode),
    "SinkRegistry._by_topic": MAX_CACHED_TOPICS,
    "PropertyBlockCache": MAX_CACHED_PROPERTY_BLOCKS,
    **dict.fromkeys(("PropertyBlocks", "all PropertyBlock"), 2 * PropertyBlocks.MAXIMUM),
    **dict.fromkeys(("PropertyBlock", "PropertyBlock.properties"), 2 * PropertyBlocks.MAXIMUM),
    **dict.fromkeys(("Dialect", "all Dialect", "Version"), 3),  # versions
    **dict.fromkeys(("Readers._spare", "PacketReader", "all PacketReader"), SPARE),
    "all SharedEmptyInflight": MAX_SHARED_EMPTY_TABLES,
    "all ConnectOptions": MAX_INTERNED_OPTIONS,
    "all Options": MAX_CACHED_OPTIONS,
    **dict.fromkeys(("PeerCache._recent", "all Peer"), 3 * MAX_CACHED_PEERS),  # listeners
    "Peer": 3 * MAX_CACHED_PEERS * len(Peer._fields),  # as tuples they are tables
    "EpollPoller._connections": 20_000,  # the highest descriptor that there was
    "EpollPoller._wakers": SAMPLED_WAKEUPS,
    **dict.fromkeys(("Fleet._sample", "Fleet._open", "Fleet._last", "Fleet._second_last"), 1000),  # a batch
    **dict.fromkeys(("SubscriptionTree._new_names", "SubscriptionTree._sorted_names"), MAX_CACHED_ROUTES),
    "SubscriptionTree._common_filters": MAX_COMMON_ROUTES,
    "SubscriptionTree._common_routes": MAX_COMMON_ROUTES,
    "SqliteStore._message_pages": CHECKPOINT_PAGES,  # until the next checkpoint
    "rows of meta": 10,
    "DropHistory._entries": MAX_ENTRIES,
    **dict.fromkeys(("DropHistory._entries[]", "Drops", "all Drops"), 20 * MAX_ENTRIES),  # reasons
    "ProblemFinder._last_drops": 20,
    "ProblemFinder._last_drops[]": 2 * 20,
    "RateHistory._samples[]": RATE_SAMPLES,
    "RateHistory._samples[][]": (1 + len(COUNTERS)) * RATE_SAMPLES,
}


def differences(before: Mapping[str, int], after: Mapping[str, int]) -> list[str]:
    """What is larger than before, and more than it may be."""
    found = []
    for name in sorted(before.keys() | after.keys()):
        was, now = before.get(name, 0), after.get(name, 0)
        most = was + GROWTH if name == MEMORY else max(was, BOUNDED.get(name, 0))
        if now > most:
            found.append(f"{name}: {was} before, {now} after, {most} at most")
    return found


class Subject:
    """The process with the broker."""

    def __init__(self, store: Path) -> None:
        command, pipe = [sys.executable, "-m", "tests.system.soak.subject", str(store)], subprocess.PIPE
        self.log = store.with_suffix(".log")
        with open(self.log, "w") as log:
            self.process = subprocess.Popen(command, cwd=ROOT, stdin=pipe, stdout=pipe, stderr=log, text=True)
        self.ports: list[int] = self._line()

    def _line(self) -> Any:
        assert self.process.stdout is not None
        line = self.process.stdout.readline()
        assert line, f"the broker ended: {self.log.read_text()}"
        return json.loads(line)

    def census(self) -> dict[str, int]:
        assert self.process.stdin is not None
        self.process.stdin.write("census\n")
        self.process.stdin.flush()
        found: dict[str, int] = self._line()
        return found

    def calm(self, start: Mapping[str, int]) -> dict[str, int]:
        """Its size once all is over; that it is no larger than at the *start* is waited for, for a while."""
        ends = time.monotonic() + CALM
        time.sleep(4)  # longer than any session, will or message lives
        while differences(start, found := self.census()) and time.monotonic() < ends:
            time.sleep(0.5)
        return found

    def end(self) -> list[str]:
        """Stop it; the errors that it logged."""
        self.process.communicate(timeout=30)
        log = self.log.read_text()
        assert self.process.returncode == 0, log
        return [line for line in log.splitlines() if "ERROR" in line or "Traceback" in line]


@contextmanager
def subject(store: Path) -> Iterator[Subject]:
    running = Subject(store)
    try:
        yield running
    finally:
        if running.process.poll() is None:
            running.process.kill()
            running.process.communicate()


@pytest.mark.full
@pytest.mark.long
@pytest.mark.timeout(36_000)
def test_resource_use_returns_to_its_baseline(soak_seconds: float, tmp_path: Path) -> None:
    seed = random.randrange(1 << 32)
    print(f"seed {seed}")
    with subject(tmp_path / "soak.db") as running:
        start = running.census()
        played, breaches = asyncio.run(churn(running.ports, WARM_UP * soak_seconds, seed))
        warm = running.calm(start)
        more, others = asyncio.run(churn(running.ports, (1 - WARM_UP) * soak_seconds, seed + 1))
        end = running.calm(start | {MEMORY: warm[MEMORY]})
        print(f"{played + more} scenes, {warm[MEMORY] >> 20} -> {end[MEMORY] >> 20} MiB")
        errors = running.end()
    larger = differences(start | {MEMORY: warm[MEMORY]}, end)
    assert not larger, "\n".join([f"seed {seed}", *larger])
    assert not [*breaches, *others, *errors], f"seed {seed}"
    assert played + more > 2 * soak_seconds


# ---- the census itself


class Inner:
    """Taken for one of the broker's."""

    __slots__ = ("entries", "owner")
    __module__ = "broker.made_up"

    def __init__(self, owner: object, entries: object) -> None:
        self.owner, self.entries = owner, entries


class Outer:
    __module__ = "broker.made_up"

    def __init__(self) -> None:
        self.parts = {"a": Inner(self, [1, 2]), "b": Inner(self, [3])}
        self.single = Inner(self, {"x": {1: [4, 5]}})
        self.method = self.single.__init__


def test_soak_measures_every_table() -> None:
    assert census(Outer()) == {
        "Outer": 1,
        "Outer.parts": 2,
        "Inner": 3,
        "Inner.entries": 4,
        "Inner.entries[]": 1,
        "Inner.entries[][]": 2,
    }


@pytest.mark.parametrize(
    ("name", "now", "grown"),
    [
        ("Core.clients", 1, True),
        ("SubscriptionTree.routes", MAX_CACHED_ROUTES, False),
        ("SubscriptionTree.routes", MAX_CACHED_ROUTES + 1, True),
        (MEMORY, GROWTH, False),
        (MEMORY, GROWTH + 1, True),
        ("tasks", 1, True),
    ],
)
def test_growth_is_seen(name: str, now: int, grown: bool) -> None:
    assert bool(differences({}, {name: now})) is grown
    assert not differences({name: now}, {})
