"""Takes messages back from a session: those that it may no longer read, and those for other members."""

from __future__ import annotations

from collections.abc import Callable, Collection

from broker.errors import ReasonCode
from broker.packet.packets import NO_PROPERTIES
from broker.session.delivery import DONE, WAIT_PUBACK, WAIT_PUBCOMP, Delivery
from broker.session.session import Session


def unsent_topics(session: Session, topic_of: Callable[[Delivery], str]) -> set[str]:
    """Return the topics of the messages that wait to be sent or resent."""
    topic_names = set(map(topic_of, _publishes_to_resend(session)))
    return topic_names if session.backlog is None else topic_names | session.backlog.topic_names(topic_of)


def pop_unsent(
    session: Session, topic_names: set[str], topic_of: Callable[[Delivery], str]
) -> list[Delivery]:
    """Remove and return the messages on these topics that wait to be sent or resent."""
    withdrawn = [each for each in _publishes_to_resend(session) if topic_of(each) in topic_names]
    source = session.optional.source
    for delivery in withdrawn:
        if delivery.qos == 1:
            session.abandon(delivery)
        else:  # the client may remember the packet ID, so it still gets a PUBREL
            delivery.state = WAIT_PUBCOMP
            if delivery.record is not None:
                delivery.record.update_delivery(delivery)
        if source is not None:
            source.acknowledged(delivery, ReasonCode.NOT_AUTHORIZED, NO_PROPERTIES)
    if session.backlog is not None:
        withdrawn += session.backlog.pop_topics(topic_names, topic_of)
    return withdrawn


def _publishes_to_resend(session: Session) -> list[Delivery]:
    return [delivery for delivery in session.inflight.resend if delivery.state not in (WAIT_PUBCOMP, DONE)]


def pop_queued_shared(session: Session, shared_filter: str = "") -> list[Delivery]:
    """See `Backlog.pop_shared`. Follow it with `move_shared_later` for the messages on disk."""
    return [] if session.backlog is None else session.backlog.pop_shared(shared_filter)


def move_shared_later(session: Session, shared_filters: Collection[str]) -> None:
    """Have the messages on disk of these shared subscriptions offered to other members."""
    backlog = session.backlog
    if shared_filters and backlog is not None and backlog.disk is not None:
        backlog.disk.filters_to_move = frozenset((*backlog.disk.filters_to_move, *shared_filters))
        backlog.disk.moved_to_id = 0
        backlog.wake_pager()


def pop_unacknowledged_shared(session: Session) -> list[Delivery]:
    """Remove and return the in-flight QoS 1 deliveries of shared subscriptions."""
    if any(run.shared_filters for run in session.inflight.qos1_runs or ()):
        session.expand_runs()
    in_flight = session.inflight.entries.values()
    removed = [entry for entry in in_flight if entry.shared_filter and entry.state is WAIT_PUBACK]
    for delivery in removed:
        session.abandon(delivery)
    return removed
