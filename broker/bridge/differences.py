"""Tracks the retained topics whose values may differ between the two ends of a bridge.

A bridge forwards changes, so it cannot repair an end that has gone back in time. Opening such a store
therefore marks its bridges. Each of their retained topics is then in doubt until a value crosses the
bridge, and the remote value wins. Without that mark, a difference is only listed: either end may be newer.
A restore of the remote broker puts the same topics in doubt, and also those that this bridge has cleared.

A deletion at the remote broker may not be queued during an outage. So a value that has come in is listed once
`cleared.py` no longer finds it there. It is not deleted, because the remote broker may have lost it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from typing import Final

from broker.bridge.context import BridgeContext
from broker.bridge.deletions import Deletions
from broker.errors import MqttError
from broker.packet.message import Message, as_message
from broker.runtime.diagnostics import quote
from broker.runtime.timing import sleep
from broker.topic.match import match

RESTORED: Final = b"restored"
REMOTE_RESTORED: Final = b"remote_restored"
DIFFERENT: Final = b"different"
REMOTE_MISSING: Final = b"remote_missing"
UNCHECKED: Final = b"unchecked"  # no difference: a fetch need not return this value, though it has come in
MAX_NAMED_TOPICS: Final = 3
TOPICS_PER_STEP: Final = 1000


class Differences:
    def __init__(self, context: BridgeContext) -> None:
        self._context = context
        self._notes = context.core.notes
        self._prefix = f"{context.note_key}/differs/"
        self._outdated_key = f"{context.note_key}/outdated"
        self._deletions = Deletions(context)
        self._causes: dict[str, bytes] = {}  # by local topic
        self._under_way: set[str] | None = None  # during a fetch, the topics whose local values it may lack
        # Until the fetched messages have arrived: hashes of the payloads that local changes have replaced.
        self._replaced: dict[str, set[int]] | None = None
        self._arrived: set[str] | None = None  # until `record_missing`, the topics with a remote value

    def __contains__(self, topic_name: str) -> bool:
        return self._causes.get(topic_name, UNCHECKED) != UNCHECKED

    async def load(self, *, is_rewound: bool, delayed_filters: list[str]) -> None:
        """Doubt all topics after a rewind, or else those whose delayed values a crash may have undone."""
        for key, cause in self._notes.items_with_prefix(self._prefix):
            self._causes[key.removeprefix(self._prefix)] = cause
        if is_rewound:
            await self._doubt_local_values(lambda topic_name: True)
            self._warn_about_unlisted_topics()
        elif delayed_filters:
            await self._doubt_local_values(lambda name: any(match(each, name) for each in delayed_filters))
        self._deletions.load()  # only now, because the remote values win over a restored store's deletions
        for topic_name in list(self._causes):
            if not (self._is_bridged(topic_name) and self._is_known(topic_name)):
                self.settle(topic_name)

    async def _doubt_local_values(self, is_affected: Callable[[str], bool]) -> None:
        for topic_name in filter(is_affected, await self.find_bridged_topics()):
            self._add(topic_name, RESTORED)
        self.mark_outdated()

    def _warn_about_unlisted_topics(self) -> None:
        """Name the `out` filters. The bridge never reads them, so it cannot find the topics it has lost."""
        settings = self._context.settings
        filters = [each.remote_prefix + each.filter for each in settings.topics if each.direction == "out"]
        if filters and settings.retain:
            self._context.warn(
                "restored",
                f"the remote broker may retain topics in {', '.join(map(quote, filters))} that are newer "
                "than this broker's store; they are missing here until their next message",
            )

    async def doubt_remote_values(self) -> None:
        for topic_name in await self.find_bridged_topics():
            if topic_name not in self:
                self._add(topic_name, REMOTE_RESTORED)

    def was_cleared(self, topic_name: str) -> bool:
        return topic_name in self._deletions.topic_names

    def _is_known(self, topic_name: str) -> bool:
        return self._context.core.retained.has_topic(topic_name) or self.was_cleared(topic_name)

    async def find_bridged_topics(self) -> list[str]:
        """Return the local retained topics that cross this bridge, and those that it has cleared."""
        context = self._context
        found = dict.fromkeys(filter(self.can_send, self._deletions.topic_names))
        for topic in context.settings.topics:
            for chunk in await context.core.router.find_retained(topic.local_prefix + topic.split_share()[1]):
                found |= dict.fromkeys(
                    filter(self._is_bridged, (as_message(each).topic_name for each in chunk))
                )
                await sleep(0)
        return list(found)

    def _is_bridged(self, topic_name: str) -> bool:
        context = self._context
        if topic_name == context.local_state_topic:
            return False
        return self.can_send(topic_name) or self._can_fetch(topic_name)

    def can_send(self, topic_name: str) -> bool:
        context = self._context
        return context.settings.retain and context.outgoing_rules.translate(topic_name) is not None

    def _can_fetch(self, topic_name: str) -> bool:
        return any(rule.can_produce(topic_name) for rule in self._context.incoming_rules.all)

    def _add(self, topic_name: str, cause: bytes) -> None:
        self._causes[topic_name] = cause
        self._notes.put(self._prefix + topic_name, cause)

    def settle(self, topic_name: str) -> None:
        if self._causes.pop(topic_name, None):
            self._notes.delete(self._prefix + topic_name)

    def accept(self, topic_name: str) -> None:
        """Settle a topic in favour of its local value, even if later fetches do not return that."""
        if not self._has_come_in(topic_name):
            self.settle(topic_name)
        elif self._causes.get(topic_name) != UNCHECKED:
            self._add(topic_name, UNCHECKED)

    def _has_come_in(self, topic_name: str) -> bool:
        context = self._context
        message = context.core.retained.get(topic_name, context.core.clock())
        return message is not None and message.client_id == context.source.client_id

    def awaits_remote_value(self, topic_name: str) -> bool:
        return self._causes.get(topic_name) == RESTORED and self._can_fetch(topic_name)

    # ---- fetching

    @property
    def is_outdated(self) -> bool:
        """True from the restore or loss of the store until the end of a fetch."""
        return self._notes.get(self._outdated_key) is not None

    def mark_outdated(self) -> None:
        self._notes.put(self._outdated_key, b"1")

    def expect_values(self) -> None:
        """Call this before a connection's first SUBSCRIBE."""
        self._arrived = set()

    async def find_unfetched(self) -> dict[str, str]:
        """Return the remote topic by the local one, for values that have come in earlier but not now."""
        context = self._context
        granted = context.granted_filters
        rules = [rule for rule in context.incoming_rules.all if any(map(rule.is_fetched_by, granted))]
        found: dict[str, str] = {}
        with suppress(MqttError):  # from a hook that keeps the retained messages
            for count, topic_name in enumerate(await self.find_bridged_topics() if rules else (), 1):
                for rule in rules if self._is_unfetched(topic_name) else ():
                    if rule.can_produce(topic_name):
                        found.setdefault(topic_name, rule.original(topic_name))
                if count % TOPICS_PER_STEP == 0:
                    await sleep(0)
        return found

    def _is_unfetched(self, topic_name: str) -> bool:
        if self._arrived is None or topic_name in self._arrived:
            return False
        return self._causes.get(topic_name) in (None, REMOTE_MISSING) and self._has_come_in(topic_name)

    def record_missing(self, topic_names: Collection[str]) -> int:
        """List those of these topics that still have no remote value. Return how many have got one."""
        arrived_count = len((self._arrived or set()).intersection(topic_names))
        for topic_name in filter(self._is_unfetched, topic_names):
            if topic_name not in self._causes:
                self._add(topic_name, REMOTE_MISSING)
                self._context.warn("missing", f"the remote broker no longer retains {quote(topic_name)}")
        self._arrived = None
        return arrived_count

    def _record_arrival(self, topic_name: str) -> None:
        if self._arrived is not None:
            self._arrived.add(topic_name)

    def begin_fetch(self) -> None:
        self._under_way = set()
        self._replaced = {}

    def is_replaced(self, fetched: Message) -> bool:
        """Return True if a local change has replaced this value while the value was being fetched."""
        return hash(fetched.payload) in (self._replaced or {}).get(fetched.topic_name, ())

    def forget_replaced(self) -> None:
        self._replaced = None

    def end_fetch(self, *, is_complete: bool) -> None:
        self._under_way = self._replaced = None
        if is_complete:
            self._notes.delete(self._outdated_key)

    def record_sent(self, topic_names: Iterable[str]) -> None:
        """Record that the local values of these topics are on their way to the remote broker."""
        for topic_name in topic_names:
            self.settle(topic_name)
            if self._under_way is not None:
                self._under_way.add(topic_name)

    def record_change(self, message: Message) -> None:
        """Record a local retained message that the remote broker will get, before it is retained here."""
        self.record_sent([message.topic_name])
        if self._replaced is not None and self._can_fetch(message.topic_name):
            core = self._context.core
            hashes = self._replaced.setdefault(message.topic_name, set())
            if (previous := core.retained.get(message.topic_name, core.clock())) is not None:
                hashes.add(hash(previous.payload))
        if message.payload:
            self._deletions.discard(message.topic_name)
        else:
            self._deletions.add(message.topic_name)

    def record_received(self, topic_name: str, *, replaces_by_fetch: bool) -> None:
        self._deletions.discard(topic_name)
        self._record_arrival(topic_name)
        changed = self._under_way if self.is_outdated else self._replaced
        if replaces_by_fetch and topic_name in (changed or ()):
            self._add(topic_name, DIFFERENT)  # the two values may have passed each other
        elif self.is_outdated and self.can_send(topic_name):
            self.accept(topic_name)  # it may be the bridge's own, which No Local hides from later fetches
        else:
            self.settle(topic_name)

    def wants_own_value(self, topic_name: str, remote: Message, *, is_fetched: bool) -> bool:
        """Return True if a retained message that this bridge once sent must be retained here."""
        core = self._context.core
        self._record_arrival(topic_name)
        if topic_name in (self._under_way or ()):
            return False
        local = core.retained.get(topic_name, core.clock())
        if local is None:
            return self._causes.get(topic_name) != REMOTE_RESTORED
        if local.payload == remote.payload:
            self.accept(topic_name)
        elif is_fetched and self.awaits_remote_value(topic_name):
            return True
        elif is_fetched and self._under_way is not None:
            self._add(topic_name, DIFFERENT)
            self._context.warn("differs", f"the remote broker retains another value for {quote(topic_name)}")
        return False

    # ---- reporting

    def causes(self) -> dict[str, str]:
        """Return the cause for each topic, without the values that have expired."""
        causes = self._causes.items()
        return {name: cause.decode() for name, cause in causes if cause != UNCHECKED and self._is_known(name)}

    def describe_problem(self) -> str:
        if not (causes := self.causes()):
            return ""
        names = ", ".join(map(quote, list(causes)[:MAX_NAMED_TOPICS]))
        more = f" and {len(causes) - MAX_NAMED_TOPICS} more" if len(causes) > MAX_NAMED_TOPICS else ""
        is_restored = not {RESTORED.decode(), REMOTE_RESTORED.decode()}.isdisjoint(causes.values())
        since = " since a restore" if is_restored else ""
        return (
            f"may have other retained values than the remote broker{since}, for {names}{more}; "
            f"see `pybroker ctl differences {self._context.settings.name}`"
        )
