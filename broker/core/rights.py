"""Finds out whether a client's rules leave it any topic.

Rules answer only for one topic at a time. So each filter that they grant is tried with topics whose wildcard
levels no rule can name. Only a denial that covers the filter matches those.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Final, Protocol

from broker.hook.login import Action
from broker.topic.match import EVERY_TOPIC, common_filters

UNLISTED_NAME: Final = "\0"  # no rule has this level, User Name or ClientID
ACTIONS: Final[tuple[Action, ...]] = ("read", "write")
MANY_LEVELS: Final = 16


class Rights(Protocol):
    """A client's Grant, or the rules of an ACL file."""

    def allows(self, action: Action, user_name: str | None, client_id: str, topic_name: str) -> bool: ...

    def granted_filters(self, user_name: str | None, client_id: str) -> Iterable[str]: ...


def has_any_topic(
    layers: Sequence[Rights], user_name: str | None, client_id: str, within: Iterable[str] = (EVERY_TOPIC,)
) -> bool:
    """Return True if all *layers* let the client read or write some topic that matches a filter *within*."""
    topic_filters = within
    for layer in layers:
        topic_filters = common_filters(layer.granted_filters(user_name, client_id), list(topic_filters))
    return any(
        all(layer.allows(action, user_name, client_id, topic_name) for layer in layers)
        for topic_filter in topic_filters
        for topic_name in example_topics(topic_filter)
        for action in ACTIONS
    )


def example_topics(topic_filter: str) -> Iterator[str]:
    """Yield topics that match the filter, and that no rule names."""
    if topic_filter == EVERY_TOPIC:
        yield from (UNLISTED_NAME, f"${UNLISTED_NAME}")
        return
    levels = [UNLISTED_NAME if level == "+" else level for level in topic_filter.split("/")]
    if levels[-1] != "#":
        yield "/".join(levels)
        return
    for count in (1, MANY_LEVELS, 0):
        if topic_name := "/".join(levels[:-1] + count * [UNLISTED_NAME]):
            yield topic_name
