"""Who is present on each stream."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator
from dataclasses import dataclass
from sys import getsizeof

from broker.cable.protocol import CommandError, presence_body
from broker.cable.streams import CableStreams
from broker.runtime.extension import replaceable
from broker.web.json_text import dump

MEMBER_OVERHEAD_BYTES = 600


@dataclass(slots=True)
class PresenceMember:
    presence_id: str
    record: str = ""  # the JSON members "id" and "info"
    size: int = 0  # reserved in the memory budget
    connections: int = 0


class Presence:
    """The presence sets, by topic. A member stays until the last of its connections has left.

    A connection is identified by the digest of its sid.
    """

    def __init__(self, streams: CableStreams) -> None:
        self._streams = streams
        self._core = streams.core
        self._sets: dict[str, dict[str, PresenceMember]] = {}  # by topic and presence id
        self._joined: dict[str, dict[str, PresenceMember]] = {}  # by digest and topic
        self._deadlines: OrderedDict[str, float] = OrderedDict()  # by the digest of an ended connection

    @replaceable
    def join(self, digest: str, topic_name: str, presence_id: str, info: str) -> None:
        """Add a member or replace its *info*, which is JSON text. Raise CommandError."""
        self._set(digest, topic_name, presence_id, f'"id":{dump(presence_id)},"info":{info}')

    def _set(self, digest: str, topic_name: str, presence_id: str, record: str) -> None:
        current = self._joined.get(digest, {}).get(topic_name)
        if current is not None and current.presence_id != presence_id:
            raise CommandError("the connection has already joined with another id")
        member = self._sets.get(topic_name, {}).get(presence_id) or PresenceMember(presence_id)
        size = getsizeof(record) + getsizeof(presence_id) + MEMBER_OVERHEAD_BYTES
        if not self._core.budget.try_reserve(size - member.size):
            raise CommandError("not enough memory to join (capacity.maximum_bytes)")
        member.record = record
        member.size = size
        if current is None:
            self._add(digest, topic_name, member)

    def _add(self, digest: str, topic_name: str, member: PresenceMember) -> None:
        self._joined.setdefault(digest, {})[topic_name] = member
        member.connections += 1
        if member.connections == 1:
            self._sets.setdefault(topic_name, {})[member.presence_id] = member
            self._streams.send_event(topic_name, presence_body(f'{{"type":"join",{member.record}}}'))

    @replaceable
    def leave(self, digest: str, topic_name: str) -> None:
        """Take a connection out of the topic's set, if it is in it. A member's last one sends the event."""
        member = self._joined.get(digest, {}).pop(topic_name, None)
        if member is None:
            return
        if not self._joined[digest]:
            del self._joined[digest]
        member.connections -= 1
        if member.connections:
            return
        self._core.budget.release(member.size)
        del self._sets[topic_name][member.presence_id]
        if not self._sets[topic_name]:
            del self._sets[topic_name]
        self._streams.send_event(topic_name, presence_body(dump({"type": "leave", "id": member.presence_id})))

    def describe(self, topic_name: str, with_records: bool = True) -> str:
        """Return the info object as JSON text."""
        members = self._sets.get(topic_name, {})
        text = f'{{"type":"info","total":{len(members)}'
        if members and with_records:
            text += ',"records":[' + ",".join(f"{{{member.record}}}" for member in members.values()) + "]"
        return text + "}"

    @replaceable
    def restore(self, old_digest: str, digest: str, topic_name: str) -> None:
        """Give a restored connection the entry of its predecessor, without an event."""
        member = self._joined.get(old_digest, {}).get(topic_name)
        if member is not None and topic_name not in self._joined.get(digest, ()):
            self._add(digest, topic_name, member)
            if old_digest in self._deadlines:
                self.leave(old_digest, topic_name)

    def connection_ended(self, digest: str) -> None:
        if digest in self._joined:
            self._deadlines[digest] = self._core.clock() + self._core.config.cable.presence_ttl

    @replaceable
    def clear(self) -> None:
        """Forget all members, without events."""
        for members in self._sets.values():
            self._core.budget.release(sum(member.size for member in members.values()))
        self._sets.clear()
        self._joined.clear()
        self._deadlines.clear()

    def expire(self, now: float) -> Iterator[None]:
        while self._deadlines and next(iter(self._deadlines.values())) <= now:
            digest, _ = self._deadlines.popitem(last=False)
            for topic_name in tuple(self._joined.get(digest, ())):
                self.leave(digest, topic_name)
            yield
