"""Reads and edits ACL files."""

from __future__ import annotations

import re
import sys
from collections import defaultdict
from collections.abc import Collection, Container, Iterable, Iterator, Mapping, Sequence
from itertools import chain
from typing import NamedTuple

from broker.auth.acl.defects import describe_useless_denial, intended_filters, intended_name, is_for_one_user
from broker.auth.acl.lockouts import find_lockouts
from broker.auth.acl.rules import EVERYONE, Rule, RuleSet, Section, Subject, UselessDenial
from broker.errors import ConfigError, TopicFilterInvalid
from broker.runtime.diagnostics import quote
from broker.runtime.text_files import Lines, in_steps, is_text, read_changed_lines
from broker.topic.name import check_topic_filter

ACCESS_WORDS = ("read", "write", "readwrite", "deny")
BLANKS = " \t\r\v\f"  # other white space can be part of a name or a topic
SEPARATOR = re.compile(r"[ \t]+")
TRAILING_COMMENT = re.compile(r"[ \t]#")


def read_rules(path: str) -> list[Rule]:
    """Return the rules in a file. Raise ConfigError, naming the file and the line."""
    return RuleReader(path).read().rules


class Defect(NamedTuple):
    """A useless denial, or else a misplaced pattern, which has no `cause`."""

    line_number: int  # within its section
    subject: Subject
    cause: str
    intended: tuple[str, ...] = ()


class RuleReader:
    """Reads one file again and again, and parses only the sections whose text has changed.

    A section begins with a `user` line, so its meaning does not depend on the lines before it.
    """

    def __init__(self, path: str) -> None:
        self._path = path
        self._sections: dict[str, Section] = {}  # by their text
        self._defects: dict[str, list[Defect]] = {}  # of the few sections that have any
        self._latest = (b"", RuleSet(()))  # with the digest of the file

    def read(self) -> RuleSet:
        """Raise ConfigError, naming the file and the line."""
        lines, digest = read_changed_lines(self._path, self._latest[0], "ACL file")
        if lines is not None:
            text = "\n".join(lines.items)
            lines.items.clear()  # lowers the peak of memory
            defects: list[Defect] = []
            rule_set = RuleSet(self._read_sections(text, defects))
            for number, subject, cause, intended in defects:
                if cause:
                    denial = UselessDenial(number, cause, intended)
                    rule_set.useless_denials.setdefault(subject, []).append(denial)
                elif not rule_set.misplaced_pattern:
                    rule_set.misplaced_pattern = number
            rule_set.lockouts = find_lockouts(rule_set)
            self._latest = (digest, rule_set)
        return self.latest

    @property
    def latest(self) -> RuleSet:
        """The rules that were read last."""
        return self._latest[1]

    def _read_sections(self, text: str, defects: list[Defect]) -> Iterator[tuple[int, Section]]:
        """Also add the *defects*, with the numbers of their lines in the file."""
        sections = {}
        skipped = 0
        for piece in in_steps(text.split("\nuser ")):
            part = f"user {piece}" if skipped else piece
            section = sections[part] = self._sections.get(part) or self._parse(part, skipped)
            for defect in self._defects.get(part, ()):
                defects.append(defect._replace(line_number=skipped + defect.line_number))
            yield skipped, section
            skipped += part.count("\n") + 1
        self._sections = sections
        self._defects = {part: found for part, found in self._defects.items() if part in sections}

    def _parse(self, text: str, skipped: int) -> Section:
        rows: defaultdict[Subject, list[tuple[int, str, str]]] = defaultdict(list)
        defects: list[Defect] = []
        user_name = None
        is_below_user = False
        for number, line in enumerate(in_steps(text.split("\n")), 1):
            try:
                keyword, rest = _split_keyword(line)
                if keyword == "user":
                    user_name = rest
                elif keyword:
                    access, topic_filter = _split_access(rest)
                    subject = EVERYONE if keyword == "pattern" else user_name
                    rows[subject].append((number, access, topic_filter))
                    if access == "deny":
                        defects += _check_denial(number, subject, topic_filter)
                    elif is_below_user and subject is EVERYONE and is_for_one_user(access, topic_filter):
                        defects.append(Defect(number, user_name, ""))
            except ValueError as error:
                raise ConfigError(f"{self._path}, line {skipped + number}: {error}") from None
            if keyword or "#" not in line:  # a blank line sets a pattern apart, and a comment does not
                is_below_user = keyword == "user"
        if defects:
            self._defects[text] = defects
        return tuple([(subject, tuple(each)) for subject, each in rows.items()])


def _check_denial(number: int, subject: Subject, topic_filter: str) -> Iterator[Defect]:
    """Yield a defect for each subject whom the denial would miss."""
    if cause := describe_useless_denial(topic_filter, is_pattern=subject is EVERYONE):
        yield Defect(number, subject, cause, intended_filters(topic_filter))
    if isinstance(subject, str) and (meant := intended_name(subject)) not in ("", subject):
        cause = f"this denial is for {quote(subject)}, whose name has a comment or an invisible character"
        yield Defect(number, meant, cause, intended_filters(topic_filter))


def check_new_rules(subject: Subject, rules: Iterable[str]) -> None:
    """Raise ConfigError for a normalized denial that would deny nothing."""
    for rule in rules:
        access, _, topic_filter = rule.partition(" ")
        is_pattern = subject is EVERYONE
        if access == "deny" and (cause := describe_useless_denial(topic_filter, is_pattern=is_pattern)):
            raise ConfigError(f"invalid rule {quote(rule)}: {cause}")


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


class RuleEdit(NamedTuple):
    """Puts normalized `rules` in the place of `old`, or else of all that a subject has."""

    rules: Sequence[str]
    old: Collection[str] | None = None


def rules_by_subject(lines: Lines, path: str) -> defaultdict[Subject, set[str]]:
    """Return the normalized rules in a file. Raise ConfigError."""
    found: defaultdict[Subject, set[str]] = defaultdict(set)
    for _, subject, rule in _subject_lines(lines, path):
        if rule:
            found[subject].add(rule)
    return found


def _subject_lines(
    lines: Lines, path: str, wanted: Container[Subject] | None = None
) -> Iterator[tuple[int, Subject, str]]:
    """Yield the number, the subject and the normalized rule of each line. A `user` line has an empty rule.

    The rules of users who are not *wanted* may be left out.
    """
    user_name = None
    is_wanted = True
    for number, line in enumerate(in_steps(lines.items), 1):
        if not is_wanted and line.startswith("topic "):
            continue
        try:
            keyword, rest = _split_keyword(line)
        except ValueError as error:
            raise ConfigError(f"{path}, line {number}: {error}") from None
        if keyword == "user":
            user_name = rest
            is_wanted = wanted is None or user_name in wanted
            yield number, user_name, ""
        elif keyword:
            words = SEPARATOR.split(rest, 1)
            rule = " ".join(words) if len(words) > 1 else f"readwrite {rest}"
            yield number, EVERYONE if keyword == "pattern" else user_name, rule


def edit_rules(lines: Lines, path: str, edits: Mapping[Subject, RuleEdit]) -> dict[Subject, list[str]]:
    """Change the rules of any number of subjects in one pass. Return the rules that each has lost.

    Comments stay, and so does each rule that remains. A user's name must be printable and trimmed. Raise
    ConfigError.
    """
    is_found = {subject: dict.fromkeys(edit.rules, False) for subject, edit in edits.items()}
    removed: dict[Subject, list[str]] = {subject: [] for subject in edits}
    obsolete: set[int] = set()
    last_numbers: dict[Subject, int] = {}  # new rules go after these lines
    for number, subject, rule in _subject_lines(lines, path, edits):
        if not rule and None not in last_numbers:  # anonymous rules must precede the first user
            last_numbers[None] = _start_of_comment(lines.items, number - 1)
        if subject not in edits:
            continue
        last_numbers[subject] = number
        rules, old = edits[subject]
        if rule in is_found[subject]:
            is_found[subject][rule] = True
        elif rule and (old is None or rule in old):
            removed[subject].append(rule)
            obsolete.add(number)
        elif old is None and not rules:
            obsolete.add(number)
    inserted: defaultdict[int, list[str]] = defaultdict(list)
    blocks = []
    for subject in sorted(edits, key=lambda each: each is not None):
        keyword = "pattern" if subject is EVERYONE else "topic"
        added = [f"{keyword} {rule}" for rule, found in is_found[subject].items() if not found]
        if subject in last_numbers:
            inserted[last_numbers[subject]] += added
        elif added:
            blocks.append([f"user {subject}", *added] if isinstance(subject, str) else added)
    _rewrite(lines, obsolete, inserted, blocks)
    return removed


def _start_of_comment(items: list[str], position: int) -> int:
    """Return the position of the comment right above a line, or else that of the line."""
    while position and items[position - 1].lstrip().startswith("#"):
        position -= 1
    return position


def _rewrite(
    lines: Lines, obsolete: set[int], inserted: Mapping[int, list[str]], blocks: list[list[str]]
) -> None:
    """Delete lines, insert others after the lines with the given numbers, and append blocks."""
    items: list[str] = []
    copied = 0
    for number in in_steps(sorted({*obsolete, *inserted})):
        items += lines.items[copied : number - (number in obsolete)]
        copied = number
        added = inserted.get(number, [])
        following = chain(added, map(lines.items.__getitem__, range(number, len(lines.items))))
        is_last_removal = number in obsolete and (bool(added) or number + 1 not in obsolete)
        if is_last_removal and _first_word(reversed(items)) == "user" and _first_word(following) == "pattern":
            items.append(lines.new_line(""))  # or the pattern would seem to be for that user
        items += map(lines.new_line, added)
        ends_block = number in obsolete and not "".join(lines.items[number : number + 1]).strip()
        if ends_block and items and not items[-1].strip():  # this line only set the deleted ones apart
            items.pop()
    items += lines.items[copied:]
    for block in blocks:
        items += map(lines.new_line, ["", *block] if items and items[-1].strip() else block)
    lines.items[:] = items


def _first_word(lines: Iterable[str]) -> str:
    """Return the keyword of the first line that is no comment, or "" if that line is blank."""
    words = ("".join(line.split(None, 1)[:1]) for line in lines)
    return next((word for word in words if not word.startswith("#")), "")


def _split_keyword(line: str) -> tuple[str, str]:
    """Return the keyword and the rest of a line. Both are empty for a comment or a blank line."""
    line = line.removeprefix("\ufeff").strip(BLANKS)  # joined files have a BOM in the middle
    if not line or line[0] == "#":
        return "", ""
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
        if "#," in topic_filter or "+," in topic_filter:
            cause = "give each topic its own line"
        raise ValueError(f"invalid topic {quote(topic_filter)}: {cause}") from None
    return sys.intern(access), topic_filter
