"""Who is present on each stream."""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass
from sys import getsizeof

from broker.cable.protocol import CommandError, presence_body
from broker.cable.streams import Streams
from broker.web.json_text import dump

MEMBER_OVERHEAD_BYTES = 600


@dataclass(slots=True)
class Member:
    presence_id: str
    record: str = ""  # the JSON members "id" and "info"
    size: int = 0  # reserved in the memory budget
    connections: int = 0


class Presence:
    """The presence sets, by topic. A member stays until the last of its connections has left."""

    def __init__(self, streams: Streams) -> None:
        self._streams = streams
        self._core = streams.core
        self._sets: dict[str, dict[str, Member]] = {}  # by topic and presence id
        self._joined: dict[str, dict[str, Member]] = {}  # by sid and topic
        self._deadlines: OrderedDict[str, float] = OrderedDict()  # by the sid of an ended connection

    def join(self, sid: str, topic_name: str, presence_id: str, info: str) -> None:
        """Add a member or replace its *info*, which is JSON text. Raise CommandError."""
        current = self._joined.get(sid, {}).get(topic_name)
        if current is not None and current.presence_id != presence_id:
            raise CommandError("the connection has already joined with another id")
        member = self._sets.get(topic_name, {}).get(presence_id) or Member(presence_id)
        record = f'"id":{dump(presence_id)},"info":{info}'
        size = getsizeof(record) + getsizeof(presence_id) + MEMBER_OVERHEAD_BYTES
        if not self._core.budget.try_reserve(size - member.size):
            raise CommandError("not enough memory to join (capacity.maximum_bytes)")
        member.record = record
        member.size = size
        if current is None:
            self._add(sid, topic_name, member)

    def _add(self, sid: str, topic_name: str, member: Member) -> None:
        self._joined.setdefault(sid, {})[topic_name] = member
        member.connections += 1
        if member.connections == 1:
            self._sets.setdefault(topic_name, {})[member.presence_id] = member
            self._streams.send_event(topic_name, presence_body(f'{{"type":"join",{member.record}}}'))

    def leave(self, sid: str, topic_name: str) -> None:
        member = self._joined.get(sid, {}).pop(topic_name, None)
        if member is None:
            return
        if not self._joined[sid]:
            del self._joined[sid]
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

    def restore(self, old_sid: str, sid: str, topic_name: str) -> None:
        """Give a restored connection the entry of its predecessor, without an event."""
        member = self._joined.get(old_sid, {}).get(topic_name)
        if member is not None and topic_name not in self._joined.get(sid, ()):
            self._add(sid, topic_name, member)
            if old_sid in self._deadlines:
                self.leave(old_sid, topic_name)

    def connection_ended(self, sid: str) -> None:
        if sid in self._joined:
            self._deadlines[sid] = self._core.clock() + self._core.config.cable.presence_ttl

    def expire(self, now: float) -> None:
        while self._deadlines and next(iter(self._deadlines.values())) <= now:
            sid, _ = self._deadlines.popitem(last=False)
            for topic_name in tuple(self._joined.get(sid, ())):
                self.leave(sid, topic_name)
