"""Recognizes lines of an ACL file that are valid, but allow more than their author can have meant."""

from __future__ import annotations

import re

from broker.auth.acl.rules import PLACEHOLDER
from broker.runtime.diagnostics import quote

COMMENT_IN_NAME = re.compile(r"[ \t]+(#(?!\d)|;|//).*")  # `Pump #2` is a name
WHOLE_PLACEHOLDER = re.compile(r"%[uc](?![a-zA-Z0-9])")  # unlike the topic `%cpu`
# Each mistake in a denial, with what to write instead.
MISTAKES = (
    (re.compile(r"""^["'“„‘]"""), "leave out the quotes"),
    (re.compile(r"^(read|write|readwrite)[ \t]"), "deny covers reading and writing, so leave out that word"),
    (re.compile(r"[ \t](;|//)"), "a comment needs its own line, which starts with #"),
    (re.compile(r"/[^ ,]*, [^ /]+/|^([^/]+)/[^ ,]*[ ,]\1/"), "give each topic its own line"),
    (re.compile(r"(^|/)(\*+(/|$)|>$)|[^/]\*$"), "the wildcards are + and #"),
    (re.compile(r"\$?\{(username|clientid)}", re.IGNORECASE), "the placeholders are %u and %c"),
)


def describe_useless_denial(topic_filter: str, *, is_pattern: bool) -> str:
    """Return why a `deny` of this filter would not deny what it seems to, or ""."""
    if not topic_filter.replace("\t", " ").isprintable():
        advice = "it has an invisible character"
    elif not is_pattern and WHOLE_PLACEHOLDER.search(topic_filter):
        advice = "%u and %c work only in pattern lines"
    else:
        is_of_handler = "$queue/" in topic_filter and "/@" in topic_filter  # such a queue has * in its name
        text = topic_filter.replace("*", "_") if is_of_handler else topic_filter
        advice = next((advice for mistake, advice in MISTAKES if mistake.search(text)), "")
    return advice and f"{quote(topic_filter)} is taken literally, and would deny nothing; {advice}"


def intended_name(user_name: str) -> str:
    """Return the name in a `user` line without a comment and invisible characters."""
    visible = "".join(each if each.isprintable() else " " * each.isspace() for each in user_name)
    return COMMENT_IN_NAME.sub("", visible).strip()


def is_for_one_user(access: str, topic_filter: str) -> bool:
    """Return True if a pattern directly below a `user` line seems to be meant for that user alone."""
    return access != "deny" and not PLACEHOLDER.search(topic_filter)
