"""Keeps the place of owed retained messages in a session's order.

The backlog's older messages go first, then the owed ones, and then the newer ones. Waiting must never cost
a message, so it may use only half of the queue. Beyond that, the feeds give up their place for good, and
share the queue with live messages as on a first connection.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from broker.packet.message import Message
from broker.session import sending
from broker.session.context import OwedFeed
from broker.session.delivery import Delivery
from broker.session.inflight import Inflight

if TYPE_CHECKING:
    from broker.session.session import Session


class OwedFeeds:
    """The feeds that a session's earlier connections left unfinished."""

    __slots__ = ("_feeds", "overtaking_id")

    def __init__(self) -> None:
        self._feeds: dict[str, list[OwedFeed]] = {}  # by Topic Filter, oldest first
        self.overtaking_id = 0  # the packet ID of their last stored message that went ahead of the backlog

    def _all(self) -> list[OwedFeed]:
        return [feed for feeds in self._feeds.values() for feed in feeds]

    def replace(self, feeds: dict[str, list[OwedFeed]]) -> None:
        """Take the paused feeds of a connection that has ended."""
        self._feeds = feeds

    def resume(self) -> None:
        for feed in self._all():
            feed.resume()

    def wake_oldest(self) -> None:
        if self._feeds:
            next(iter(self._feeds.values()))[0].wake()

    def finish(self, topic_filter: str, feed: OwedFeed) -> None:
        feeds = self._feeds.get(topic_filter)
        if feeds is not None and feed in feeds:
            feeds.remove(feed)
            if not feeds:
                del self._feeds[topic_filter]

    def cancel(self, topic_filter: str) -> bool:
        """Release the feeds of a filter. Return False if it has none."""
        feeds = self._feeds.pop(topic_filter, [])
        for feed in feeds:
            feed.release()
        return bool(feeds)

    def cancel_all(self) -> None:
        for topic_filter in list(self._feeds):
            self.cancel(topic_filter)

    def give_up_place(self) -> None:
        """Let the feeds of a connected client continue as ordinary ones."""
        self.wake_oldest()
        for feed in self._all():
            feed.give_up_place()
        self._feeds = {}
        self.overtaking_id = 0

    def are_finished(self, inflight: Inflight) -> bool:
        return not self._feeds and not self._awaits_acknowledgement(inflight)

    def precede_backlog(self, inflight: Inflight) -> bool:
        """Return True if the next message in the backlog must wait [MQTT-4.6.0-5]."""
        if self._awaits_acknowledgement(inflight):
            return True
        return bool(self._feeds) and not next(iter(self._feeds.values()))[0].has_older_messages()

    def _awaits_acknowledgement(self, inflight: Inflight) -> bool:
        """A store restores in-flight messages in the order of their rows, which would undo the overtaking."""
        if self.overtaking_id not in inflight.entries:
            self.overtaking_id = 0
        return self.overtaking_id > 0


def deliver_retained(
    session: Session, message: Message, qos: int, identifiers: tuple[int, ...], *, overtakes: bool = False
) -> None:
    """Deliver a retained message for a new subscription, with RETAIN set [MQTT5 3.3.1.3].

    If it *overtakes* the backlog, the caller checks `can_overtake` first.
    """
    qos = min(qos, message.qos)
    copy = message.bare()  # keeps cached encodings out of the retained store
    if qos > 0:
        delivery = Delivery(copy, qos, True, identifiers, from_subscribe=True)
        if overtakes and session.can_send:
            _overtake(session, delivery)
        else:
            session.accept(delivery)
    elif session.client is not None:
        session.client.publish(copy, 0, True, identifiers)


def give_up_order(session: Session) -> None:
    """Stop holding messages back for owed retained ones."""
    if session.optional.owed_feeds is not None:
        session.optional.owed_feeds.give_up_place()
        sending.send_pending(session)


def _overtake(session: Session, delivery: Delivery) -> None:
    session.reserve_delivery(delivery)
    sending.send(session, delivery, session.state_recorder)
    owed = session.optional.owed_feeds
    if owed is not None and delivery.record is not None and session.queued_count:
        owed.overtaking_id = delivery.packet_id
