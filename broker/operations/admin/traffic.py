"""Samples live messages for the dashboard's topic tree, for as long as a page keeps asking.

The sampler is a sink rather than a subscriber, so delivery hooks and subscription counts do not see it.
Watched topics leave the fast lane, so each request pays for only a limited number of messages.
"""

from __future__ import annotations

import zlib
from collections import OrderedDict, deque
from typing import NamedTuple

from broker.core.receipt import UNMATCHED, Receipt
from broker.core.sink import TopicSink
from broker.core.source import Source
from broker.core.state import Core
from broker.operations.admin.messages import MESSAGE, PREVIEW_BYTES, describe_payload
from broker.operations.admin.openapi import BOOLEAN, INTEGER, NUMBER, STRING, array, record
from broker.operations.admin.routing import API, Field, Json, not_found, route
from broker.packet.message import Message
from broker.runtime.unix_time import unix_time
from broker.topic.match import match
from broker.topic.name import check_topic_filter

WATCH_SECONDS = 5  # after the last request
MAX_WATCHES = 8
MESSAGES_PER_REQUEST = 3000
MAX_TOPICS = 2000  # per watch
MAX_TAIL_MESSAGES = 100
MAX_TOPIC_CHARACTERS = 1 << 20  # of all topics of a watch, and again of its tail
MAX_CLIENT_ID_CHARACTERS = 256  # it is only shown, whereas a topic is a key
MAX_WHOLE_BYTES = 16 << 20  # of the payloads that are longer than their samples, with their topics

SAMPLE = record(
    **MESSAGE["properties"], sequence=INTEGER, time=NUMBER, client_id=STRING, retain=BOOLEAN, checksum=INTEGER
)


class Sample(NamedTuple):
    sequence: int
    time: float
    topic: str
    client_id: str
    qos: int
    retain: bool
    payload: bytes
    size: int
    checksum: int  # of the whole payload, whose start may equal that of another

    def to_json(self) -> Json:
        return self._asdict() | describe_payload(self.payload, self.size)


class Watch:
    """The recent messages that match one filter."""

    def __init__(self) -> None:
        self.ends_at = 0.0
        self.allowance = 0  # messages to take before the next request
        self.latest: OrderedDict[str, Sample] = OrderedDict()  # by topic, least recent first
        self.tail: deque[Sample] = deque()
        self.overflowed = False
        self._latest_characters = 0
        self._tail_characters = 0

    def add(self, sample: Sample) -> None:
        self.allowance -= 1
        self.tail.append(sample)
        self._tail_characters += len(sample.topic)
        while len(self.tail) > MAX_TAIL_MESSAGES or self._tail_characters > MAX_TOPIC_CHARACTERS:
            self._tail_characters -= len(self.tail.popleft().topic)
        if self.latest.pop(sample.topic, None) is None:
            self._latest_characters += len(sample.topic)
        self.latest[sample.topic] = sample
        while len(self.latest) > MAX_TOPICS or self._latest_characters > MAX_TOPIC_CHARACTERS:
            oldest, _ = self.latest.popitem(last=False)
            self._latest_characters -= len(oldest)
            self.overflowed = True


class TrafficSampler(TopicSink):
    retries_release = True  # it stores nothing, so a failed commit must not route a QoS 2 message twice

    def __init__(self, core: Core) -> None:
        self._core = core
        self._watches: dict[str, Watch] = {}  # by filter
        self._active: dict[str, Watch] = {}  # those with some allowance left
        self._sequence = 0
        self._whole: OrderedDict[str, tuple[int, bytes]] = OrderedDict()  # QoS and payload by topic
        self._whole_bytes = 0
        self.watches_ordinary_topics = False
        self.watches_system_topics = False
        core.sinks.add(self)

    @route(
        "GET",
        f"{API}/topics",
        record(
            sequence=INTEGER, topics=array(SAMPLE), tail=array(SAMPLE), overflowed=BOOLEAN, sampled=BOOLEAN
        ),
        Field("filter", "The topic filter to watch.", "#"),
        Field("after", "The `sequence` of the previous response.", 0),
        scope="node",
    )
    async def watch_topics(self, filter: str, after: int) -> Json:
        """Watch a filter for five more seconds. Return each topic's last value, and the latest messages."""
        check_topic_filter(filter)
        watch = self._watches.get(filter)
        sampled = watch is not None and not watch.allowance
        if watch is None:
            if len(self._watches) == MAX_WATCHES:
                del self._watches[min(self._watches, key=lambda each: self._watches[each].ends_at)]
            watch = self._watches[filter] = Watch()
        watch.ends_at = self._core.clock() + WATCH_SECONDS
        watch.allowance = MESSAGES_PER_REQUEST
        if filter not in self._active:
            self._update_routes()
        return {
            "sequence": self._sequence,
            "topics": [sample.to_json() for sample in watch.latest.values() if sample.sequence > after],
            "tail": [sample.to_json() for sample in watch.tail if sample.sequence > after],
            "overflowed": watch.overflowed,
            "sampled": sampled,
        }

    @route("GET", API + "/topics/{topic}", MESSAGE, scope="node")
    async def get_live_message(self, topic: str) -> Json:
        """Return the whole payload of a watched topic's last message, if it was recent and cut short."""
        if topic not in self._whole:
            raise not_found("long recent message on", topic)
        qos, payload = self._whole[topic]
        return {"topic": topic, "qos": qos, **describe_payload(payload, len(payload))}

    def _keep_whole(self, sample: Sample, payload: bytes) -> None:
        self._forget_whole(sample.topic)
        size = len(sample.topic) + len(payload)
        if len(sample.payload) < len(payload) and size <= MAX_WHOLE_BYTES:
            self._whole[sample.topic] = (sample.qos, payload)
            self._whole_bytes += size
        while self._whole_bytes > MAX_WHOLE_BYTES:
            self._forget_whole(next(iter(self._whole)))

    def _forget_whole(self, topic_name: str) -> None:
        if topic_name in self._whole:
            _, payload = self._whole.pop(topic_name)
            self._whole_bytes -= len(topic_name) + len(payload)

    def sweep(self, now: float) -> None:
        for topic_filter, watch in tuple(self._watches.items()):
            if watch.ends_at <= now:
                del self._watches[topic_filter]
                self._update_routes()
        if not self._watches:
            self._whole.clear()
            self._whole_bytes = 0

    def _update_routes(self) -> None:
        self._active = {each: watch for each, watch in self._watches.items() if watch.allowance}
        self.watches_ordinary_topics = any(not each.startswith("$") for each in self._active)
        self.watches_system_topics = any(each.startswith("$SYS") for each in self._active)
        self._core.sinks.invalidate()

    def handles(self, topic_name: str) -> bool:
        return any(match(each, topic_name) for each in self._active)

    def opens_to_clients(self, topic_name: str) -> bool:
        return False

    def write(self, source: Source, message: Message) -> tuple[Message | None, Receipt]:
        self._sequence += 1
        sample = Sample(
            self._sequence,
            unix_time(self._core.store_time),
            message.topic_name,
            _shorten(source.client_id),
            message.qos,
            message.retain,
            message.payload[:PREVIEW_BYTES],
            len(message.payload),
            zlib.crc32(message.payload),
        )
        self._keep_whole(sample, message.payload)
        for topic_filter, watch in self._active.items():
            if match(topic_filter, message.topic_name):
                watch.add(sample)
                if not watch.allowance:
                    self._update_routes()
        return message, UNMATCHED


def _shorten(name: str) -> str:
    return name if len(name) <= MAX_CLIENT_ID_CHARACTERS else name[:MAX_CLIENT_ID_CHARACTERS] + "…"
