"""The names of the queues behind `@broker.on`, such as `@on/save/*/*/reading` for the filter `+/+/reading`.

A name contains its Topic Filter, so the broker needs no other record of what to append to the queue. An
`@on/` queue is fed for as long as it exists, because its workers are in other processes and may be away. An
`@app/` queue is fed only while the embedding program has its handler.
"""

from __future__ import annotations

import re
from typing import Final

from broker.config.forward import HANDLER_PREFIX
from broker.errors import TopicFilterInvalid
from broker.topic.name import check_topic_filter

EMBEDDED: Final = "$queue/@app/"
SHARED: Final = "$queue/@on/"
HANDLER_PREFIXES: Final = (EMBEDDED, SHARED)
HANDLER_GROUP: Final = "handlers"
SERVER_PROPERTY: Final = ("server", "pybroker")  # tells a worker that the broker has these queues
DEAD_SUFFIX: Final = ".dead"
MAX_NAME_LENGTH: Final = 250  # leaves room for the suffix of the dead-letter queue
WILDCARDS: Final = {"+": "*", "#": "**"}
NEEDS_ESCAPE = re.compile(r"[^\w.:=$@-]|\.(?=dead\Z)", re.ASCII)
ESCAPES = re.compile(r"(?:%[0-9A-F]{2})+")


def handler_log_name(prefix: str, name: str, topic_filter: str) -> str:
    """Return the log of a handler. Raise ValueError if the name would be too long."""
    levels = [WILDCARDS.get(level) or _escape(level) for level in topic_filter.split("/")]
    log_name = prefix + "/".join([_escape(name), *levels])
    if len(log_name.removeprefix("$queue/")) > MAX_NAME_LENGTH:
        raise ValueError(
            f"the name and the topic of handler {name!r:.60} are too long: together they may have about "
            f"{MAX_NAME_LENGTH} ASCII characters"
        )
    return log_name


def handler_filter(log_name: str) -> str | None:
    """Return the Topic Filter in the name of a handler's log, or None for any other log."""
    if not log_name.startswith(HANDLER_PREFIXES) or log_name.endswith(DEAD_SUFFIX):
        return None
    wildcards = {encoded: wildcard for wildcard, encoded in WILDCARDS.items()}
    topic_filter = "/".join(wildcards.get(level) or _unescape(level) for level in log_name.split("/")[3:])
    try:
        check_topic_filter(topic_filter)
    except TopicFilterInvalid:
        return None
    return topic_filter


def handler_name(log_name: str) -> str:
    """Return the name of the handler that has this log, after that of any service."""
    return _unescape(log_name.split("/")[2])


def forward_name(log_name: str) -> str:
    """Return the name of the forward that has this log, or "" for any other log."""
    name = handler_name(log_name) if log_name.startswith(HANDLER_PREFIXES) else ""
    return name.removeprefix(HANDLER_PREFIX) if name.startswith(HANDLER_PREFIX) else ""


def embedded_log_name(log_name: str) -> str:
    """Return the log that a node's handler has on a single broker."""
    return EMBEDDED + log_name.removeprefix(SHARED) if log_name.startswith(SHARED) else log_name


def sibling_log_name(log_name: str, topic_filter: str) -> str | None:
    """Return the log of the handler with the same name and *topic_filter*, or None if there can be none."""
    prefix = EMBEDDED if log_name.startswith(EMBEDDED) else SHARED
    try:
        sibling = handler_log_name(prefix, handler_name(log_name), topic_filter)
    except ValueError:
        return None
    return sibling if handler_filter(sibling) else None


def _escape(text: str) -> str:
    return NEEDS_ESCAPE.sub(lambda found: "%" + found[0].encode().hex("%").upper(), text)


def _unescape(text: str) -> str:
    return ESCAPES.sub(lambda found: bytes.fromhex(found[0].replace("%", "")).decode(errors="replace"), text)
