"""Match one Topic Filter against one Topic Name. Tests use this as the reference for the trie."""

from __future__ import annotations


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
