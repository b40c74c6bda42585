"""Notices `{name}` in a topic where it is plain text, as after a forgotten `f`.

A program writes its Topic Filters itself, so one with a placeholder is refused. A Topic Name often comes from
a client, whose message must not be lost, so it is used with a warning.
"""

from __future__ import annotations

import logging
import re
from contextvars import ContextVar

from broker.runtime.diagnostics import LogLimiter, quote

# A field of an f-string or of str.format. The lookahead spares GUIDs and MAC addresses.
PLACEHOLDER = re.compile(r"""\{(?![0-9A-Fa-f:-]{12,}\})(?:\w[\w.:!'"()\[\]-]*)?\}""")
FOREIGN_WILDCARD = re.compile(r"\*+|<[\w:]+>|:[A-Za-z_]\w*")  # a level, as in a shell, Flask or Express

warnings = LogLimiter(logging.getLogger("broker"))
_from_client: ContextVar[frozenset[str]] = ContextVar("pybroker_client_braces", default=frozenset())


class LiteralTopic(str):
    """A topic or filter whose braces are plain text, as in `LiteralTopic("alarm/{device}")`.

    Wrap the whole string, because joining or formatting it gives an ordinary one. `+` and `#` still match.
    """

    __slots__ = ()


def spare_client_text(text: str) -> None:
    """Accept the braces of a client's name or topic in this context, where an f-string may pass them on."""
    _from_client.set(frozenset(PLACEHOLDER.findall(text)))


def refuse_placeholder(topic: object, derived_from: object = "") -> None:
    """Raise ValueError if *topic* is a string with a placeholder that the text *derived_from* lacks."""
    if text := _describe_placeholder(topic, derived_from):
        raise ValueError(text)
    warn_of_foreign_wildcard(topic)


def warn_of_foreign_wildcard(topic_filter: object) -> None:
    if not isinstance(topic_filter, str) or isinstance(topic_filter, LiteralTopic):
        return
    levels = topic_filter.partition("$queue/")[0].split("/")  # the queue of a handler has * in its name
    if level := next(filter(FOREIGN_WILDCARD.fullmatch, levels), None):
        text = "%s in %s is plain text; the wildcards are + and #. If it is meant, use LiteralTopic(...)"
        warnings.log(logging.WARNING, "wildcard", topic_filter, text, quote(level), quote(topic_filter))


def warn_of_placeholder(topic: object, derived_from: object = "") -> None:
    """Log a warning where `refuse_placeholder` would raise."""
    if text := _describe_placeholder(topic, derived_from):
        warnings.log(logging.WARNING, "placeholder", text, "%s", text)


def _describe_placeholder(topic: object, derived_from: object) -> str:
    if not isinstance(topic, str) or "{" not in topic or isinstance(topic, LiteralTopic):
        return ""
    known = set(PLACEHOLDER.findall(str(derived_from)))
    spared = _from_client.get()
    found = next((each for each in PLACEHOLDER.findall(topic) if not (each in known or each in spared)), None)
    if found is None:
        return ""
    return (
        f"{quote(topic)} has {quote(found)}, which is a placeholder only in @broker.on, and plain text here. "
        "Write an f-string, or + in a filter. If the braces belong to the topic, wrap it in LiteralTopic(...)"
    )
