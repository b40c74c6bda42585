"""The extension point for services that store or forward published messages."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from broker.core.receipt import Receipt
from broker.core.source import Source
from broker.packet.message import Message
from broker.runtime.bounded import BoundedCache

MAX_CACHED_TOPICS: Final = 10_000
MAX_CACHED_TOPIC_LENGTH: Final = 300


class TopicSink:
    """Receives each message on its topics once, from every origin, before the message is routed.

    Clients may publish to the `$` topics that a sink handles. Call `SinkRegistry.invalidate` when
    `handles` or `watches_ordinary_topics` changes.
    """

    # While this is False, the sink is asked only about `$` topics and costs other messages nothing.
    watches_ordinary_topics: bool = False
    # While this is False for all sinks, and nobody subscribes to `$SYS`, online events are not even built.
    watches_system_topics: bool = True
    # True if a write at PUBREL survives a failed commit, so that the message must not be held again.
    retries_release: bool = False
    # True if `write_run` takes ordinary topics, several in one call, and adds no properties to a PUBACK.
    takes_mixed_runs: bool = False

    def handles(self, topic_name: str) -> bool:
        """Return True to receive the messages on this topic. The fast lane caches the answer."""
        raise NotImplementedError

    def opens_to_clients(self, topic_name: str) -> bool:
        """Return False to keep a handled `$` topic reserved, or raise MqttError if it is invalid."""
        return True

    def permission_topics(self, topic_name: str) -> Sequence[str]:
        """Return the topics to ask `may_publish` and `on_publish` about, or raise MqttError."""
        return (topic_name,)

    def retains(self, topic_name: str) -> bool:
        """Return False to ignore the RETAIN flag on this topic."""
        return True

    def promises_storage(self, topic_name: str) -> bool:
        """Return True if the acknowledgement must wait for the commit, however long the disk takes."""
        return False

    def check(self, source: Source, message: Message) -> None:
        """Raise MqttError to refuse the message before it is recorded. At QoS 2 this decides the PUBREC."""

    def write(self, source: Source, message: Message) -> tuple[Message | None, Receipt]:
        """Take the message. Return the message to retain and route, or None if the sink delivers it itself.

        The acknowledgement waits for the receipt and for any journal changes made here.

        At QoS 2 this runs at PUBREL, which cannot be refused. If it raises MqttError, or the commit or the
        receipt's hold fails, the message stays held and the connection is closed. The client's repeated
        PUBREL then writes and routes the message again.
        """
        raise NotImplementedError

    def write_run(self, source: Source, messages: list[Message]) -> tuple[int, list[bytes]] | None:
        """Check and write QoS 1 messages on one topic, which need no hook and no routing.

        Return the journal batch to wait for and each PUBACK's encoded properties, of at most 123 bytes. Or
        change nothing and return None to receive the messages one by one.
        """
        return None


Sinks = tuple[TopicSink, ...]
NO_SINKS: Final[Sinks] = ()


class SinkRegistry:
    """The sinks of a broker, and a cache of those that handle each topic."""

    def __init__(self, expire_routes: Callable[[], None]) -> None:
        self._expire_routes = expire_routes
        self._sinks: list[TopicSink] = []
        self._by_topic: BoundedCache[str, Sinks] = BoundedCache(MAX_CACHED_TOPICS, MAX_CACHED_TOPIC_LENGTH)
        self.watch_ordinary_topics = False  # otherwise only `$` topics can have a sink
        self.watch_system_topics = False
        self.takes_mixed_runs = False  # at least one sink does

    def add(self, sink: TopicSink, first: bool = False) -> None:
        """Add a sink after the others. With *first*, it also sees the messages that another sink keeps."""
        self._sinks.insert(0 if first else len(self._sinks), sink)
        self.invalidate()

    def remove(self, sink: TopicSink) -> None:
        self._sinks.remove(sink)
        self.invalidate()

    def invalidate(self) -> None:
        """Forget which topics have sinks, here and in the fast lane."""
        self.watch_ordinary_topics = any(sink.watches_ordinary_topics for sink in self._sinks)
        self.watch_system_topics = any(sink.watches_system_topics for sink in self._sinks)
        self.takes_mixed_runs = any(sink.takes_mixed_runs for sink in self._sinks)
        self._by_topic.clear()
        self._expire_routes()

    def find(self, topic_name: str) -> Sinks:
        """Return the sinks that handle the topic, in order."""
        is_reserved = topic_name[0] == "$"
        if not is_reserved and not self.watch_ordinary_topics:
            return NO_SINKS
        sinks = self._by_topic.get(topic_name)
        if sinks is None:
            sinks = NO_SINKS
            for sink in self._sinks:
                if (is_reserved or sink.watches_ordinary_topics) and sink.handles(topic_name):
                    sinks += (sink,)
            self._by_topic.store(topic_name, sinks)
        return sinks

    def promise_storage(self, topic_name: str) -> bool:
        """Return True if a message on this topic must not be acknowledged from memory."""
        return any(sink.promises_storage(topic_name) for sink in self.find(topic_name))

    def permission_topics(self, topic_name: str) -> Sequence[str]:
        """Return the topics of the first sink that replaces *topic_name*, or else that name."""
        for sink in self.find(topic_name):
            topics = list(sink.permission_topics(topic_name))
            if topics and topics != [topic_name]:
                return topics
        return [topic_name]

    def stands_for_others(self, topic_name: str) -> bool:
        """Return True if a sink wants the hooks to be asked about other topics instead of this one."""
        return bool(self.find(topic_name)) and self.permission_topics(topic_name) != [topic_name]


def apply_retain_policy(sinks: Sinks, message: Message) -> Message:
    """Return the message without RETAIN if a sink ignores that flag."""
    if message.retain and not all(sink.retains(message.topic_name) for sink in sinks):
        return message.with_(retain=False)
    return message
