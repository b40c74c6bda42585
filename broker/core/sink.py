"""The extension point for services that store or forward published messages."""

from __future__ import annotations

from collections.abc import Sequence

from broker.core.receipt import Receipt
from broker.core.source import Source
from broker.packet.message import Message


class TopicSink:
    """Receives each message on its topics once, from every origin, before the message is routed.

    Clients may publish to the `$` topics that a sink handles. Call `PublishPipeline.invalidate_routes` when
    `handles` or `watches_ordinary_topics` changes.
    """

    # While this is False, the sink is asked only about `$` topics and costs other messages nothing.
    watches_ordinary_topics: bool = False
    # True if a write at PUBREL survives a failed commit, so that the message must not be held again.
    retries_release: bool = False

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
