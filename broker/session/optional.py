"""The fields that most sessions never set. Those sessions share EMPTY_SESSION_STATE to save memory."""

from __future__ import annotations

from enum import IntFlag
from typing import Final

from broker.session.context import NEVER, DeliverySource
from broker.session.owed_feeds import OwedFeeds
from broker.session.will import PendingWill
from broker.topic.subscription import Subscription


class Recheck(IntFlag):
    """Which hooks must allow the waiting messages again when the session resumes."""

    NONE = 0
    USER = 1  # only `user_may_receive`; after a restart, `can_read` may not know the client yet
    ALL_HOOKS = 2
    OTHER_USER = 4  # like USER, but the messages were queued for another User Name


class OptionalSessionState:
    """Call `Session.ensure_optional` before setting a field."""

    __slots__ = (
        "allowed_topics", "disconnect_slow", "grant", "owed_feeds", "owes_subscription_check", "recheck",
        "rewritten_filters", "source", "stored_recheck", "turned_away_at", "will", "will_client_info",
        "will_due", "withdrawn_filters",
    )  # fmt: skip

    def __init__(self) -> None:
        self.source: DeliverySource | None = None
        self.disconnect_slow = False
        self.recheck = Recheck.NONE
        self.allowed_topics: frozenset[str] | None = None  # by `can_read` before a restart, for that check
        self.stored_recheck: tuple[int, tuple[str, ...]] | None = None  # those two, as the store has them
        self.owes_subscription_check = False  # `on_subscribe` is asked again at the next login
        self.withdrawn_filters: tuple[str, ...] = ()  # by that check, while their messages may still wait
        self.turned_away_at = NEVER  # when a suspected outage first prevented that check
        self.grant: object = None  # the topic rules of the latest connection, if clients have different ones
        self.owed_feeds: OwedFeeds | None = None
        self.rewritten_filters: dict[str, str] | None = None  # granted filters, by those that were requested
        self.will: PendingWill | None = None
        self.will_due = NEVER
        self.will_client_info: object = None  # of the connection that set the will, for hooks to authorize it

    @property
    def is_empty(self) -> bool:
        """True if EMPTY_SESSION_STATE can replace this object."""
        if self.recheck or self.disconnect_slow or self.source is not None:
            return False
        if self.turned_away_at != NEVER or self.allowed_topics or self.stored_recheck is not None:
            return False
        if self.owes_subscription_check or self.withdrawn_filters:
            return False
        if self.grant is not None or self.rewritten_filters or self.owed_feeds is not None:
            return False
        return self.will is None and self.will_due == NEVER and self.will_client_info is None

    def granted_filter(self, requested_filter: str) -> str:
        """Return the filter that the client got when it asked for *requested_filter*."""
        rewritten = self.rewritten_filters
        return rewritten.get(requested_filter, requested_filter) if rewritten else requested_filter

    def remember_rewrite(self, subscription: Subscription) -> None:
        if self.rewritten_filters is None:
            self.rewritten_filters = {}
        self.rewritten_filters[subscription.requested_filter] = subscription.topic_filter

    def forget_rewrite(self, subscription: Subscription) -> None:
        requested = subscription.requested_filter
        if self.rewritten_filters and self.rewritten_filters.get(requested) == subscription.topic_filter:
            del self.rewritten_filters[requested]


EMPTY_SESSION_STATE: Final = OptionalSessionState()  # never modified
