"""Match one Topic Filter against one Topic Name. Tests use this as the reference for the trie."""

from __future__ import annotations

from itertools import zip_longest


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
