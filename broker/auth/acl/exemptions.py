"""Finds the users who pass a denial that seems to be for everybody.

A user's own grant comes before a `pattern deny`, as in mosquitto. A grant within the denied topics is an
exemption that somebody has chosen. A wider one, such as `#`, may be an oversight. A `topic deny` above the
first `user` line is only for anonymous clients, so every user passes it.

This changes no RuleSet, so it can run in a thread.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from broker.auth.acl.rules import EVERYONE, Rule, RuleSet
from broker.core.rights import ACTIONS
from broker.runtime.diagnostics import quote
from broker.runtime.text_files import in_steps
from broker.topic.match import covers, filters_overlap, intersect_filters

MAX_NAMES = 100
MAX_ADVISED_RULES = 10


class Passage(NamedTuple):
    """The part of a user's grant that passes a denial."""

    denied: str  # the filter of the denial, for this user
    access: str
    topic_filter: str
    is_chosen: bool


class Exemptions(NamedTuple):
    """The users who pass one denial, with the grants that let them. None stands for anonymous clients."""

    denial: Rule
    chosen: list[str | None]
    accidental: dict[str | None, list[Passage]]

    def describe_chosen(self) -> str:
        return f"the denial of {quote(self.denial.topic_filter)} exempts {_list(self.chosen)}"

    def describe_accidental(self, verb: str = "does not stop") -> str:
        text = f"the denial of {quote(self.denial.topic_filter)} {verb} {_list([*self.accidental])}"
        if not self.denial.is_pattern:
            return f"{text}, because it is only for anonymous clients; for everybody, write `pattern deny`"
        user_name, passages = next(iter(self.accidental.items()))
        denials = _format_command(user_name, [("deny", each.denied) for each in passages])
        grants = _format_command(user_name, [(each.access, each.topic_filter) for each in passages])
        return (
            f"{text}, whose own grants come first; for each, run a command such as `{denials}`, "
            f"or exempt it with `{grants}`"
        )


def _format_command(user_name: str | None, rules: list[tuple[str, str]]) -> str:
    words = ["pybroker", "ctl", "rules", "--anonymous" if user_name is None else user_name, "--add"]
    for access, topic_filter in list(dict.fromkeys(rules))[:MAX_ADVISED_RULES]:
        words += [f"--{access}", topic_filter]
    return shlex.join(words)


def find_exemptions(
    rule_set: RuleSet, user_names: Iterable[str | None], denials: Iterable[Rule] | None = None
) -> list[Exemptions]:
    """Return each denial that any of these users passes. By default, look at those of the file."""
    anonymous = rule_set.rules_of(None)
    patterns = rule_set.rules_of(EVERYONE)
    common = (*anonymous, *patterns) if denials is None else denials
    found = {rule: Exemptions(rule, [], {}) for rule in common if rule.access == "deny"}
    # A denial that narrows a grant for anonymous clients has a purpose, even if it stops no user.
    narrowing = {
        rule
        for rule in found
        if not rule.is_pattern and any(_find_passages(rule, None, _fill(_grants(anonymous), None)))
    }
    first_levels = {rule: _first_levels(rule.readings()) for rule in found}
    for user_name in in_steps(user_names) if found else ():
        own = _fill(rule_set.rules_of(user_name), user_name)
        granted_levels = _first_levels(_grants(own))
        for denial, exemptions in found.items():
            levels = first_levels[denial]
            if denial.is_pattern and levels and granted_levels and levels.isdisjoint(granted_levels):
                continue  # this only saves time
            rules = own if denial.is_pattern else own + _fill(patterns, user_name)
            passages = list(_find_passages(denial, user_name, rules))
            accidental = [each for each in passages if not each.is_chosen]
            if accidental and denial not in narrowing:
                exemptions.accidental[user_name] = accidental
            elif passages:
                exemptions.chosen.append(user_name)
    return [each for each in found.values() if each.chosen or each.accidental]


def _first_levels(rules: list[Rule]) -> set[str]:
    """Return an empty set if a rule can begin with any level."""
    levels = {rule.topic_filter.partition("/")[0] for rule in rules}
    return set() if any(level in ("+", "#") or "%" in level for level in levels) else levels


def _grants(rules: list[Rule]) -> list[Rule]:
    return [rule for rule in rules if rule.access != "deny"]


def _find_passages(denial: Rule, user_name: str | None, rules: list[Rule]) -> Iterator[Passage]:
    """*rules* are filled in for the user."""
    for denied in (each.topic_filter for each in _fill([denial], user_name)):
        overlapping = [rule for rule in rules if filters_overlap(rule.topic_filter, denied)]
        if not overlapping:
            continue
        denials = [rule for rule in overlapping if rule.access == "deny"]
        within = [grant for grant in _grants(overlapping) if covers(denied, grant.topic_filter)]
        for grant in _grants(overlapping):
            common = intersect_filters(grant.topic_filter, denied)
            stronger = (each for each in denials if grant.is_pattern or not each.is_pattern)
            if common and not any(covers(each.topic_filter, common) for each in stronger):
                is_chosen = common == grant.topic_filter or _grant_the_same(within, grant, common)
                yield Passage(denied, grant.access, common, is_chosen)


def _grant_the_same(rules: list[Rule], grant: Rule, topic_filter: str) -> bool:
    return all(
        any(
            rule.access in (action, "readwrite") and covers(rule.topic_filter, topic_filter) for rule in rules
        )
        for action in ACTIONS
        if grant.access in (action, "readwrite")
    )


def _fill(rules: list[Rule], user_name: str | None) -> list[Rule]:
    """Return the readings of the rules for one user, with any ClientID."""
    filled = []
    for reading in (each for rule in rules for each in rule.readings()):
        if not reading.is_pattern:
            filled.append(reading)
        elif user_name is not None or "%u" not in reading.topic_filter:
            filled.append(reading._replace(topic_filter=_for_any_client_id(reading.topic_filter, user_name)))
    return filled


def _for_any_client_id(pattern: str, user_name: str | None) -> str:
    levels = ("+" if "%c" in level else level for level in pattern.split("/"))
    return "/".join(levels).replace("%u", user_name or "")


def _list(user_names: list[str | None]) -> str:
    names = ["anonymous clients" if each is None else quote(each) for each in user_names[:MAX_NAMES]]
    more = f" and {len(user_names) - MAX_NAMES} more" if len(user_names) > MAX_NAMES else ""
    return ", ".join(names) + more
