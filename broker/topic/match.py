"""Match a Topic Filter against one Topic Name or filter. Tests use this as the reference for the trie."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import zip_longest
from typing import Final

EVERY_TOPIC: Final = ""  # in the place of a filter; unlike `#`, it covers the `$` topics


def match(topic_filter: str, topic_name: str) -> bool:
    """Return True if a valid, unshared *topic_filter* matches a valid *topic_name* [MQTT5 4.7].

    A filter that starts with a wildcard does not match a name that starts with `$` [MQTT-4.7.2-1].
    """
    if topic_name.startswith("$") and topic_filter.startswith(("+", "#")):
        return False
    name_levels = topic_name.split("/")
    filter_levels = topic_filter.split("/")
    for at, level in enumerate(filter_levels):
        if level == "#":
            return True  # a/# also matches a
        if at == len(name_levels) or level not in ("+", name_levels[at]):
            return False
    return len(name_levels) == len(filter_levels)


def filters_overlap(first: str, second: str) -> bool:
    """Return True if a topic can match both filters."""
    for one, other in zip_longest(first.split("/"), second.split("/")):
        if "#" in (one, other):
            return True
        if one is None or other is None or (one != other and "+" not in (one, other)):
            return False
    return True


def intersect_filters(first: str, second: str) -> str:
    """Return "" if no topic matches both. For example, `a/+/c` and `+/b/#` give `a/b/c`."""
    if first.startswith("$") != second.startswith("$"):  # [MQTT-4.7.2-1]
        return ""
    first_levels = first.split("/")
    second_levels = second.split("/")
    levels: list[str] = []
    for position, (one, other) in enumerate(zip_longest(first_levels, second_levels)):
        if "#" in (one, other):
            return "/".join(levels + (second_levels if one == "#" else first_levels)[position:])
        if one is None or other is None or (one != other and "+" not in (one, other)):
            return ""
        levels.append(other if one == "+" else one)
    return "/".join(levels)


def covers(outer: str, inner: str) -> bool:
    """Return True if *outer* matches every topic that *inner* does."""
    return intersect_filters(outer, inner) == inner


def common_filters(first: Iterable[str], second: Sequence[str]) -> Iterator[str]:
    """Yield filters for the topics that both groups match. Either may have EVERY_TOPIC."""
    for one in first:
        for other in second:
            if one == EVERY_TOPIC or other == EVERY_TOPIC:
                yield one or other
            elif common := intersect_filters(one, other):
                yield common
