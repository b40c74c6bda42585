"""Find the placeholders that a query has put in quotes by mistake.

`name = '${username}'` matches no row, so the user's denials would go missing. A query may still return such a
text, as in `SELECT 'devices/${username}/#' AS topic`. The clause in which it stands tells the two apart.

This is no parser of SQL, and should not become one. An error shows how to write a text that it misjudges.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from typing import NamedTuple

COMPARISON = r"[=<>!~]|(?:in|is|not|i?like|rlike|regexp|glob|similar|between)\b"
CONDITIONS = ("where", "on", "having", "when", "by")
RESULTS = ("select", "values", "then", "else", "union", "except", "intersect")
SOURCES = ("from", "join", "call")
LIKE = ("like", "ilike")
TIME_FORMATS = ("strftime", "date_format", "time_format", "from_unixtime", "str_to_date")
TEXT_FORMATS = ("format", "printf")
TOPIC_COLUMNS = ("topic", "pattern")  # stored topics do contain placeholders


class ComparedText(NamedTuple):
    token: re.Match[str]
    is_certain: bool  # otherwise the query may return it, in a topic
    is_pattern: bool  # of LIKE or a format, where `%` has a meaning of its own


@dataclass(slots=True)
class Level:
    """The whole query, or a part in brackets or in a CASE."""

    clause: str
    function: str = ""  # the word before its bracket
    is_in_condition: bool = False
    is_pattern: bool = False
    has_comparison: bool = False  # since the latest keyword or comma

    @property
    def is_condition(self) -> bool:
        return self.is_in_condition or self.has_comparison or self.clause in CONDITIONS


def find_compared_texts(query: str, skipped: str) -> Iterator[ComparedText]:
    """Yield the quoted texts that select rows. *skipped* is the pattern for quoted text and comments."""
    found = re.finditer(rf"{skipped}|\w+|\S", query, re.DOTALL)
    tokens = [each for each in found if not each[0].startswith(("--", "/*", "#"))]
    words = ["", *(each[0].lower() for each in tokens), "", "", ""]
    levels = [Level("select")]
    name = ""  # the latest word that is no operator
    for index, token in enumerate(tokens):
        before, word, after, *following = words[index : index + 5]
        level = levels[-1]
        if word in (*LIKE, "and", "or", *CONDITIONS, *RESULTS):
            level.is_pattern = word in LIKE
        if word in ("(", "[", "case"):
            clause = "when" if word == "case" else level.clause
            levels.append(
                Level(clause, before, level.is_condition, level.is_pattern or before in TEXT_FORMATS)
            )
        elif word in (")", "]", "end") and len(levels) > 1:
            levels.pop()
        elif word in (*CONDITIONS, *RESULTS, *SOURCES) and (before, word) != ("distinct", "on"):
            level.clause = name = word
            level.has_comparison = False
        elif word == "," or re.fullmatch(COMPARISON, word):
            level.has_comparison = word != ","
            if word == "," and level.clause == "on":  # the next table follows
                level.clause = "from"
        elif word.strip('"`').isidentifier():
            name = word.strip('"`')
        elif len(word) > 1 and word[-1] in "'\"":
            is_argument = level.clause in SOURCES and "/" not in word
            is_compared = level.is_condition or is_argument or re.fullmatch(COMPARISON, after)
            operand = next((each for each in following if not re.fullmatch(COMPARISON, each)), "")
            precedes_topic = re.fullmatch(COMPARISON, after) and operand in TOPIC_COLUMNS
            is_topic = precedes_topic or (name in TOPIC_COLUMNS and level.is_condition)
            is_suffix = before in LIKE and word == "'%a'" and name != "ipaddr"  # EMQX 4's column
            if is_compared and not (is_topic or is_suffix or _is_syntax(level.function, before, word, after)):
                is_operand = before in ("=", *LIKE) or after == "="
                is_in_filter = any(each.clause in CONDITIONS for each in levels)
                yield ComparedText(token, is_operand or (is_in_filter and "/" not in word), level.is_pattern)


def _is_syntax(function: str, before: str, text: str, after: str) -> bool:
    """Return True if the function has its own use for this argument."""
    if function == "replace":
        return before == after == ","
    if function == "regexp_replace":
        return before == "," and text in ("'$1'", "'$2'")
    return function in TIME_FORMATS and "%" in text
