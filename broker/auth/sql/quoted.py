"""Find the placeholders that a query has put in quotes by mistake.

`name = '${username}'` matches no row, so the user's denials would go missing. A query may still return such a
text, as in `SELECT 'devices/${username}/#' AS topic`. The clause in which it stands tells the two apart.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass

COMPARISON = r"[=<>!~]|(?:in|is|not|i?like|rlike|regexp|glob|similar|between)\b"
CONDITIONS = ("where", "on", "having", "when", "by")
RESULTS = ("select", "values", "then", "else")
SOURCES = ("from", "join", "call")


@dataclass(slots=True)
class Level:
    """The whole query, or a part in brackets or in a CASE."""

    clause: str
    function: str = ""  # the word before its bracket
    is_in_condition: bool = False
    has_comparison: bool = False  # since the latest keyword or comma

    @property
    def is_condition(self) -> bool:
        return self.is_in_condition or self.has_comparison or self.clause in CONDITIONS


def find_compared_texts(query: str, skipped: str) -> Iterator[re.Match[str]]:
    """Yield the quoted texts that select rows. *skipped* is the pattern for quoted text and comments."""
    found = re.finditer(rf"{skipped}|\w+|\S", query, re.DOTALL)
    tokens = [each for each in found if not each[0].startswith(("--", "/*", "#"))]
    words = ["", *(each[0].lower() for each in tokens), ""]
    levels = [Level("select")]
    name = ""  # the latest word that is no operator
    for token, before, word, after in zip(tokens, words, words[1:], words[2:], strict=False):
        level = levels[-1]
        if word in ("(", "[", "case"):
            levels.append(Level("when" if word == "case" else level.clause, before, level.is_condition))
        elif word in (")", "]", "end") and len(levels) > 1:
            levels.pop()
        elif word in (*CONDITIONS, *RESULTS, *SOURCES):
            level.clause = name = word
            level.has_comparison = False
        elif word == "," or re.fullmatch(COMPARISON, word):
            level.has_comparison = word != ","
        elif word.strip('"`').isidentifier():
            name = word.strip('"`')
        elif len(word) > 1 and word[-1] in "'\"":
            is_argument = level.clause in SOURCES and "/" not in word
            is_compared = level.is_condition or is_argument or re.fullmatch(COMPARISON, after)
            is_topic = name == "topic" and level.is_condition  # stored topics do contain placeholders
            is_replaced = level.function == "replace" and before == after == ","
            if is_compared and not (is_topic or is_replaced):
                yield token
