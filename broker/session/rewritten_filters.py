"""Remembers the filters that a hook has changed, so that a client can unsubscribe from what it asked for."""

from __future__ import annotations

from typing import TYPE_CHECKING

from broker.topic.subscription import Subscription

if TYPE_CHECKING:
    from broker.session.session import Session


def granted_filter(session: Session, requested_filter: str) -> str:
    """Return the filter that the client got when it asked for *requested_filter*."""
    rewritten = session.optional.rewritten_filters
    return rewritten.get(requested_filter, requested_filter) if rewritten else requested_filter


def remember(session: Session, subscription: Subscription) -> None:
    requested = subscription.requested_filter
    if requested != subscription.topic_filter:
        optional = session.ensure_optional()
        if optional.rewritten_filters is None:
            optional.rewritten_filters = {}
        optional.rewritten_filters[requested] = subscription.topic_filter
        session.reserve_fixed_bytes(len(requested) + session.context.overhead)


def forget(session: Session, subscription: Subscription) -> None:
    requested = subscription.requested_filter
    rewritten = session.optional.rewritten_filters
    if requested != subscription.topic_filter and rewritten is not None:
        if rewritten.get(requested) == subscription.topic_filter:
            del rewritten[requested]
        session.reserve_fixed_bytes(-len(requested) - session.context.overhead)
