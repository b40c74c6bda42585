"""Reads and edits ACL files."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Sequence

from broker.acl.rules import EVERYONE, Rule, Subject
from broker.diagnostics import quote
from broker.errors import ConfigError, TopicFilterInvalid
from broker.text_files import Lines, edit_lines, in_steps, is_text, read_lines
from broker.topic.name import check_topic_filter

ACCESS_WORDS = ("read", "write", "readwrite", "deny")
BLANKS = " \t\r\v\f"  # other white space can be part of a name or a topic
SEPARATOR = re.compile(r"[ \t]+")
TRAILING_COMMENT = re.compile(r"[ \t]#")


def read_rules(path: str) -> list[Rule]:
    """Return the rules in a file. Raise ConfigError, naming the file and the line."""
    return list(iterate_rules(path))


def iterate_rules(path: str) -> Iterator[Rule]:
    """Like `read_rules`, one rule at a time."""
    user_name = None
    for number, keyword, rest in _statements(read_lines(path, "ACL file"), path):
        try:
            if keyword == "user":
                user_name = rest
            elif keyword == "topic":
                yield Rule(number, False, user_name, *_split_access(rest))
            else:
                yield Rule(number, True, None, *_split_access(rest))
        except ValueError as error:
            raise ConfigError(f"{path}, line {number}: {error}") from None


def _statements(lines: Lines, path: str) -> Iterator[tuple[int, str, str]]:
    """Yield the number, the keyword and the rest of each line that is not a comment."""
    for number, raw_line in enumerate(in_steps(lines.items), 1):
        line = raw_line.removeprefix("\ufeff").strip(BLANKS)  # joined files have a BOM in the middle
        if line and not line.startswith("#"):
            try:
                yield number, *_split_keyword(line)
            except ValueError as error:
                raise ConfigError(f"{path}, line {number}: {error}") from None


def normalize_rule(rule: str) -> str:
    """Return a rule such as `read sensors/#` as it is written to a file. Raise ConfigError."""
    text = rule.strip(" ")
    try:
        if not text.isprintable():
            raise ValueError("it contains a control character")
        if text in ("", *ACCESS_WORDS):
            raise ValueError("expected read, write, readwrite or deny, and then a topic filter")
        return " ".join(_split_access(text))
    except ValueError as error:
        raise ConfigError(f"invalid rule {quote(rule)}: {error}") from None


def replace_rules(
    path: str, subject: Subject, rules: Sequence[str], old: Collection[str] | None = None
) -> None:
    """Put normalized *rules* in the place of *old*, or else of all that *subject* has.

    Comments stay, and so does each rule that remains. A user's name must be printable and trimmed. Raise
    OSError or BrokerError.
    """

    def change(lines: Lines) -> None:
        missing = dict.fromkeys(rules)
        obsolete: set[int] = set()
        last = first_user = 0  # the numbers of the subject's last line, and of the first `user` line
        user_name = None
        for number, keyword, rest in _statements(lines, path):
            if keyword == "user":
                user_name = rest
                first_user = first_user or number
            if subject != (EVERYONE if keyword == "pattern" else user_name):
                continue
            last = number
            if keyword == "user":
                is_kept = bool(rules) or old is not None
            else:
                words = SEPARATOR.split(rest, 1)
                rule = " ".join(words) if len(words) > 1 else f"readwrite {rest}"
                is_kept = missing.pop(rule, False) is None or (old is not None and rule not in old)
            if not is_kept:
                obsolete.add(number)
        added = [f"{'pattern' if subject is EVERYONE else 'topic'} {rule}" for rule in missing]
        if not last and subject is None and first_user:
            last = _start_of_comment(lines.items, first_user - 1)
        elif not last:
            last = len(lines.items)
            if added and isinstance(subject, str):
                added.insert(0, f"user {subject}")
            if added and lines.items and lines.items[-1].strip():
                added.insert(0, "")
        lines.items[last:last] = [lines.new_line(line) for line in added]
        _delete_lines(lines.items, obsolete)

    edit_lines(path, change)


def _start_of_comment(items: list[str], position: int) -> int:
    """Return the position of the comment right above a line, or else that of the line."""
    while position and items[position - 1].lstrip().startswith("#"):
        position -= 1
    return position


def _delete_lines(items: list[str], numbers: set[int]) -> None:
    """Delete lines, and the blank line that only set them apart from the others."""
    if not numbers:
        return
    first = min(numbers) - 1
    items[first:] = [
        line for number, line in enumerate(in_steps(items[first:]), first + 1) if number not in numbers
    ]
    if first and not items[first - 1].strip() and not "".join(items[first : first + 1]).strip():
        del items[first - 1]


def _split_keyword(line: str) -> tuple[str, str]:
    if not is_text(line):
        raise ValueError("the line is not UTF-8 text; save the file as UTF-8")
    keyword, *rest = SEPARATOR.split(line, 1)
    if keyword not in ("user", "topic", "pattern"):
        shown = keyword.partition(":")[0]  # never show a hash if this is the password file
        raise ValueError(f"expected user, topic or pattern, got {quote(shown)}")
    if not rest:
        raise ValueError(f"expected a {'name' if keyword == 'user' else 'topic'} after {quote(keyword)}")
    return keyword, rest[0]


def _split_access(text: str) -> tuple[str, str]:
    """Return the access word and the filter."""
    *words, topic_filter = SEPARATOR.split(text, 1)
    access = words[0] if words else "readwrite"
    if access not in ACCESS_WORDS:
        raise ValueError(
            f"expected read, write, readwrite or deny, got {quote(access)}; "
            "a topic with spaces needs one of these words, and a comment needs its own line"
        )
    try:
        check_topic_filter(topic_filter.replace("$", "_", 1))  # `$share/#` is an ordinary filter here
    except TopicFilterInvalid as error:
        cause = "a comment needs its own line" if TRAILING_COMMENT.search(topic_filter) else error
        raise ValueError(f"invalid topic {quote(topic_filter)}: {cause}") from None
    return access, topic_filter
