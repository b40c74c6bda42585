"""Recognizes lines of an ACL file that are valid, but allow more than their author can have meant."""

from __future__ import annotations

import re

from broker.auth.acl.rules import PLACEHOLDER, split_list
from broker.runtime.diagnostics import quote

COMMENT_IN_NAME = re.compile(r"[ \t]+(#(?!\d)|;|//).*")  # `Pump #2` is a name
WHOLE_PLACEHOLDER = re.compile(r"%[uc](?![a-zA-Z0-9])")  # unlike the topic `%cpu`
FOREIGN_WILDCARD = re.compile(r"(^|/)(\*+(/|$)|>$)|[^/]\*$")
FOREIGN_PLACEHOLDER = re.compile(r"\$?\{(username|clientid)}", re.IGNORECASE)
QUOTES = "\"'“”„‘’"
ACCESS_WORD = re.compile(r"^(read|write|readwrite)[ \t]+")
COMMENT = re.compile(r"[ \t]+(;|//).*")
LIST_WITH_SPACES = re.compile(r"^([^/]+)/[^ ,]* \1/")
# Each mistake in a denial, with what to write instead. The first kinds can be in any part of a list.
MISTAKES_IN_PARTS = (
    (LIST_WITH_SPACES, "give each topic its own line"),
    (FOREIGN_WILDCARD, "the wildcards are + and #"),
    (FOREIGN_PLACEHOLDER, "the placeholders are %u and %c"),
)
MISTAKES = (
    (re.compile(f"^[{QUOTES}]"), "leave out the quotes"),
    (ACCESS_WORD, "deny covers reading and writing, so leave out that word"),
    (COMMENT, "a comment needs its own line, which starts with #"),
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
        parts = split_list(text)
        found = [advice for mistake, advice in MISTAKES if mistake.search(text)]
        found += [advice for mistake, advice in MISTAKES_IN_PARTS if any(map(mistake.search, parts))]
        advice = found[0] if found else ""
    return advice and f"{quote(topic_filter)} is taken literally, and would deny nothing; {advice}"


def intended_filters(topic_filter: str) -> tuple[str, ...]:
    """Return filters, with %u and %c, for all topics that a useless denial may be meant for."""
    text = ACCESS_WORD.sub("", COMMENT.sub("", _visible(topic_filter))).strip(f" {QUOTES}")
    text = FOREIGN_PLACEHOLDER.sub(lambda found: f"%{found[1][0].lower()}", text)
    parts = [text, *split_list(text)]
    parts += [word for part in parts if LIST_WITH_SPACES.search(part) for word in part.split()]
    return tuple(dict.fromkeys(_use_wildcards(each.strip(QUOTES)) for each in parts))


def _use_wildcards(text: str) -> str:
    """In other products, `*` stands for one level. As `**`, or at the end, it stands for several."""
    levels = text.split("/")
    for at, level in enumerate(levels):
        if "*" in level or level == ">":
            if level == "**" or at == len(levels) - 1:
                return "/".join([*levels[:at], "+", "#"])
            levels[at] = "+"
    return "/".join(levels)


def _visible(text: str) -> str:
    return "".join(each if each.isprintable() else " " * each.isspace() for each in text)


def intended_name(user_name: str) -> str:
    """Return the name in a `user` line without a comment and invisible characters."""
    return COMMENT_IN_NAME.sub("", _visible(user_name)).strip()


def is_for_one_user(access: str, topic_filter: str) -> bool:
    """Return True if a pattern directly below a `user` line seems to be meant for that user alone."""
    return access != "deny" and not PLACEHOLDER.search(topic_filter)
