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

warnings = LogLimiter(logging.getLogger("broker"))
# The names of the client that is logging in. A login's f-string puts their braces into `Permissions`.
client_names: ContextVar[str] = ContextVar("pybroker_client_names", default="")


class LiteralTopic(str):
    """A topic or filter whose braces are plain text, as in `LiteralTopic("alarm/{device}")`.

    Wrap the whole string, because joining or formatting it gives an ordinary one. `+` and `#` still match.
    """

    __slots__ = ()


def refuse_placeholder(topic: object, derived_from: object = "") -> None:
    """Raise ValueError if *topic* is a string with a placeholder that the text *derived_from* lacks."""
    if text := _describe_placeholder(topic, derived_from):
        raise ValueError(text)


def warn_of_placeholder(topic: object, derived_from: object = "") -> None:
    """Log a warning where `refuse_placeholder` would raise."""
    if text := _describe_placeholder(topic, derived_from):
        warnings.log(logging.WARNING, "placeholder", text, "%s", text)


def _describe_placeholder(topic: object, derived_from: object) -> str:
    if not isinstance(topic, str) or "{" not in topic or isinstance(topic, LiteralTopic):
        return ""
    known = set(PLACEHOLDER.findall(f"{derived_from} {client_names.get()}"))
    found = next((each for each in PLACEHOLDER.findall(topic) if each not in known), None)
    if found is None:
        return ""
    return (
        f"{quote(topic)} has {quote(found)}, which is a placeholder only in @broker.on, and plain text here. "
        "Write an f-string, or + in a filter. If the braces belong to the topic, wrap it in LiteralTopic(...)"
    )
