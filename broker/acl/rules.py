"""Decides whether a set of rules lets a client read or write a topic."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable
from typing import NamedTuple

from broker.hook.login import Action
from broker.topic.match import match
from broker.topic.name import has_wildcard
from broker.topic.tree import WildcardFilters

PLACEHOLDER = re.compile(r"%[uc]")


class Rule(NamedTuple):
    """One `topic` or `pattern` line."""

    line_number: int
    is_pattern: bool
    user_name: str | None  # None for anonymous clients, and for patterns, which apply to every client
    access: str  # read, write, readwrite or deny
    topic_filter: str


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

    def __init__(self, rules: Iterable[Rule]) -> None:
        self.rules = tuple(rules)
        self._users: defaultdict[str | None, RuleIndex] = defaultdict(RuleIndex)
        self._patterns: list[Rule] = []
        self._pattern_index = RuleIndex()
        for rule in self.rules:
            if rule.is_pattern:
                self._patterns.append(rule)
                self._pattern_index.add(_widen(rule.topic_filter), rule)
            else:
                self._users[rule.user_name].add(rule.topic_filter, rule)

    def allows(self, action: Action, user_name: str | None, client_id: str, topic_name: str) -> bool:
        return bool(self.decide(action, user_name, client_id, topic_name))

    def decide(self, action: Action, user_name: str | None, client_id: str, topic_name: str) -> bool | None:
        """Return None if no rule grants or denies the action."""
        own = self._users.get(user_name)
        verdict = None if own is None else _decide(action, own.find(topic_name))
        if verdict is None:
            verdict = _decide(action, self._matching_patterns(user_name, client_id, topic_name))
        return verdict

    def _matching_patterns(self, user_name: str | None, client_id: str, topic_name: str) -> list[Rule]:
        names = client_id + (user_name or "")
        if has_wildcard(names):
            return []
        # The index has a `+` for each name, which matches neither several levels nor a leading `$`.
        candidates = self._patterns if "/" in names or "$" in names else self._pattern_index.find(topic_name)
        return [rule for rule in candidates if _pattern_matches(rule, user_name, client_id, topic_name)]


def _decide(action: Action, matching: list[Rule]) -> bool | None:
    """Return None if the rules neither grant nor deny the action."""
    verdict = None
    for rule in matching:
        if rule.access == "deny":
            return False
        if rule.access in (action, "readwrite"):
            verdict = True
    return verdict


def _widen(pattern: str) -> str:
    return "/".join("+" if PLACEHOLDER.search(level) else level for level in pattern.split("/"))


def _pattern_matches(rule: Rule, user_name: str | None, client_id: str, topic_name: str) -> bool:
    pattern = rule.topic_filter
    if user_name is None and "%u" in pattern:
        return False
    if topic_name.startswith("$") and not pattern.startswith("$") and rule.access != "deny":
        return False  # otherwise `%c/#` would give every queue to a client that calls itself `$queue`
    # A placeholder inside a name must stay text, so neither replacement may see the other's result.
    topic_filter = client_id.join([part.replace("%u", user_name or "") for part in pattern.split("%c")])
    return match(topic_filter, topic_name)
