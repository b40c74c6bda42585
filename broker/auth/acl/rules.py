"""Decides whether a set of rules lets a client read or write a topic."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from enum import Enum
from typing import Final, Literal, NamedTuple

from broker.hook.login import Action
from broker.runtime.text_files import in_steps
from broker.topic.match import match
from broker.topic.name import has_wildcard
from broker.topic.tree import WildcardFilters

PLACEHOLDER: Final = re.compile(r"%[uc]")
MAX_LAZY_RULES: Final = 100  # a user with more has them indexed at once, and not in the event loop


class Audience(Enum):
    EVERYONE = "everyone"


EVERYONE: Final = Audience.EVERYONE
Subject = str | Literal[Audience.EVERYONE] | None  # a user, all clients (patterns), or anonymous clients


class Rule(NamedTuple):
    """One `topic` or `pattern` line."""

    line_number: int
    is_pattern: bool
    user_name: str | None  # None for anonymous clients, and for patterns, which apply to every client
    access: str  # read, write, readwrite or deny
    topic_filter: str

    def readings(self) -> list[Rule]:
        """A denial of `a/b, c/d` may mean one topic or two, so it holds for all three."""
        if self.access != "deny" or "," not in self.topic_filter:
            return [self]
        return [
            Rule(self.line_number, self.is_pattern, self.user_name, self.access, each)
            for each in (self.topic_filter, *split_list(self.topic_filter))
        ]


class UselessDenial(NamedTuple):
    """A `deny` line that does not deny what it seems to."""

    line_number: int
    cause: str
    intended: tuple[str, ...]  # filters for the topics that it may be meant for, with %u and %c


# These are plain tuples, which the garbage collector need not visit.
Rows = tuple[tuple[int, str, str], ...]  # the line within its section, the access word and the filter
Section = tuple[tuple[Subject, Rows], ...]  # the rules in some consecutive lines of a file


class RuleIndex:
    """Finds rules by topic without looking at each one."""

    def __init__(self) -> None:
        self._rules: dict[str, list[Rule]] = {}
        self._wildcards = WildcardFilters()

    def add(self, topic_filter: str, rule: Rule) -> None:
        self._rules.setdefault(topic_filter, []).append(rule)
        if has_wildcard(topic_filter):
            self._wildcards.add(topic_filter)

    def find(self, topic_name: str) -> list[Rule]:
        found = list(self._rules.get(topic_name, ()))
        for topic_filter in self._wildcards.find(topic_name):
            found += self._rules[topic_filter]
        return found


class RuleSet:
    """The rules of one file. A user's own rules decide first, then the patterns. In each, `deny` wins."""

    def __init__(self, sections: Iterable[tuple[int, Section]]) -> None:
        """Each section comes with the number of the lines before it."""
        # The position of the same subject's previous part, the lines before the section, and the rows.
        self._parts: list[tuple[int, int, Rows]] = []
        self._last_parts: dict[Subject, int] = {}
        self._indexes: dict[str | None, RuleIndex] = {}  # of the users that have been asked about
        large: set[Subject] = set()
        for skipped, section in sections:
            for subject, rows in section:
                previous = self._last_parts.get(subject, -1)
                self._last_parts[subject] = len(self._parts)
                self._parts.append((previous, skipped, rows))
                if previous >= 0 or len(rows) > MAX_LAZY_RULES:
                    large.add(subject)
        self.useless_denials: dict[Subject, list[UselessDenial]] = {}
        self.lockouts: dict[Subject, UselessDenial] = {}  # those that a grant of this file reaches
        self.misplaced_pattern = 0  # the line of the first pattern that seems to be meant for one user
        self._patterns = self._readings_of(EVERYONE)
        self._pattern_index = RuleIndex()
        for rule in self._patterns:
            self._pattern_index.add(_widen(rule.topic_filter), rule)
        for subject in large:
            if subject is not EVERYONE and len(self.rules_of(subject)) > MAX_LAZY_RULES:
                self._index_of(subject)

    @property
    def rules(self) -> list[Rule]:
        """All rules, in the order of their lines."""
        return sorted(self.iterate())

    def iterate(self) -> Iterator[Rule]:
        for subject in self._last_parts:
            yield from self.rules_of(subject)

    def find_use_of_names(self) -> int:
        """Return the line of a rule that depends on the User Name, or 0."""
        by_name = [rule for rule in self._patterns if "%u" in rule.topic_filter]
        by_name = by_name or self.rules_of(next(self.user_names(), ""))
        return by_name[0].line_number if by_name else 0

    def granted_filters(self, user_name: str | None, client_id: str) -> list[str]:
        user_name = user_name or None
        own = [rule.topic_filter for rule in self.rules_of(user_name) if rule.access != "deny"]
        patterns = (rule.topic_filter for rule in self._patterns if rule.access != "deny")
        return [*own, *filter(None, (fill_names(each, user_name, client_id) for each in patterns))]

    def user_names(self) -> Iterator[str]:
        """Yield the users that have rules of their own."""
        return (each for each in self._last_parts if isinstance(each, str))

    def rules_of(self, subject: Subject) -> list[Rule]:
        found: list[Rule] = []
        user_name = None if subject is EVERYONE else subject
        position = self._last_parts.get(subject, -1)
        while position >= 0:
            position, skipped, rows = self._parts[position]
            for number, access, topic_filter in reversed(rows):
                found.append(Rule(skipped + number, subject is EVERYONE, user_name, access, topic_filter))
        return found[::-1]

    def _readings_of(self, subject: Subject) -> list[Rule]:
        return [reading for rule in self.rules_of(subject) for reading in rule.readings()]

    def changed_subjects(self, other: RuleSet) -> Iterator[Subject]:
        """Yield those of this set's subjects that may have different rules in *other*."""
        for subject, own in in_steps(self._last_parts.items()):
            theirs = other._last_parts.get(subject, -1)
            while own >= 0 and theirs >= 0 and self._parts[own][2] == other._parts[theirs][2]:
                own = self._parts[own][0]
                theirs = other._parts[theirs][0]
            if own >= 0 or theirs >= 0:
                yield subject

    def _index_of(self, user_name: str | None) -> RuleIndex:
        index = self._indexes.get(user_name)
        if index is None:
            index = self._indexes[user_name] = RuleIndex()
            for rule in self._readings_of(user_name):
                index.add(rule.topic_filter, rule)
        return index

    def allows(self, action: Action, user_name: str | None, client_id: str, topic_name: str) -> bool:
        return bool(self.decide(action, user_name, client_id, topic_name))

    def decide(self, action: Action, user_name: str | None, client_id: str, topic_name: str) -> bool | None:
        """Return None if no rule grants or denies the action."""
        rule = self.find_rule(action, user_name, client_id, topic_name)
        return None if rule is None else rule.access != "deny"

    def find_rule(
        self, action: Action, user_name: str | None, client_id: str, topic_name: str
    ) -> Rule | None:
        """Return the rule that decides. An empty name is anonymous, as in mosquitto."""
        user_name = user_name or None
        if user_name in self._last_parts and (
            rule := _decide(action, self._index_of(user_name).find(topic_name))
        ):
            return rule
        return _decide(action, self._matching_patterns(user_name, client_id, topic_name))

    def decide_for_namesake(
        self, action: Action, user_name: str, client_id: str, topic_name: str
    ) -> bool | None:
        """Like `decide`, for a client to which the name gives no grants. Its denials still hold."""
        matching = self._matching_patterns(user_name, client_id, topic_name)
        if user_name in self._last_parts:
            matching += self._index_of(user_name).find(topic_name)
        if any(rule.access == "deny" for rule in matching):
            return False
        common = [rule for rule in matching if rule.is_pattern and "%u" not in rule.topic_filter]
        return True if _decide(action, common) else None

    def _matching_patterns(self, user_name: str | None, client_id: str, topic_name: str) -> list[Rule]:
        names = client_id + (user_name or "")
        if has_wildcard(names):  # it gains nothing, but a login's permissions must not pass a denial
            denials = [rule for rule in self._patterns if rule.access == "deny"]
            return [rule for rule in denials if _pattern_matches(rule, user_name, client_id, topic_name)]
        # The index has a `+` for each name, which matches neither several levels nor a leading `$`.
        candidates = self._patterns if "/" in names or "$" in names else self._pattern_index.find(topic_name)
        return [rule for rule in candidates if _pattern_matches(rule, user_name, client_id, topic_name)]


def _decide(action: Action, matching: list[Rule]) -> Rule | None:
    """Return a rule that denies the action, or else one that grants it."""
    granting = None
    for rule in matching:
        if rule.access == "deny":
            return rule
        if rule.access in (action, "readwrite"):
            granting = rule
    return granting


def _widen(pattern: str) -> str:
    return "/".join("+" if PLACEHOLDER.search(level) else level for level in pattern.split("/"))


def split_list(text: str) -> list[str]:
    """Return the parts between the commas."""
    parts = (each.strip(" \t") for each in text.split(","))
    return [each for each in parts if each]


def fill_names(pattern: str, user_name: str | None, client_id: str) -> str:
    """Return the filter for one client, or "" if the pattern does not apply to it."""
    if user_name is None and "%u" in pattern:
        return ""
    # A placeholder inside a name must stay text, so neither replacement may see the other's result.
    return client_id.join([part.replace("%u", user_name or "") for part in pattern.split("%c")])


def _pattern_matches(rule: Rule, user_name: str | None, client_id: str, topic_name: str) -> bool:
    pattern = rule.topic_filter
    if topic_name.startswith("$") and not pattern.startswith("$") and rule.access != "deny":
        return False  # otherwise `%c/#` would give every queue to a client that calls itself `$queue`
    topic_filter = fill_names(pattern, user_name, client_id)
    return bool(topic_filter) and match(topic_filter, topic_name)
