"""Decides who is refused because of a denial that denies nothing: each client that it was meant to stop."""

from __future__ import annotations

from collections.abc import Sequence

from broker.auth.acl.rules import EVERYONE, RuleSet, Subject, UselessDenial, fill_names
from broker.core.rights import UNLISTED_NAME, Rights, has_any_topic
from broker.runtime.text_files import in_steps


def find_reached_denial(
    rule_set: RuleSet, layers: Sequence[Rights], user_name: str | None, client_id: str
) -> UselessDenial | None:
    """Return a useless denial for this client whose intended topics all *layers* allow."""
    for subject in (EVERYONE, user_name):
        for denial in rule_set.useless_denials.get(subject, ()):
            intended = filter(None, (fill_names(each, user_name, client_id) for each in denial.intended))
            if has_any_topic(layers, user_name, client_id, intended):
                return denial
    return None


def find_lockouts(rule_set: RuleSet) -> dict[Subject, UselessDenial]:
    """Return the subjects that the file's own grants lock out. Call this before the rules are in force."""
    subjects: list[Subject] = [*rule_set.useless_denials]
    if EVERYONE in subjects:
        if denial := find_reached_denial(rule_set, [rule_set], UNLISTED_NAME, UNLISTED_NAME):
            return {EVERYONE: denial}
        subjects += [None, *rule_set.user_names()]
    found = (
        (subject, find_reached_denial(rule_set, [rule_set], subject, UNLISTED_NAME))
        for subject in in_steps(subjects)
        if subject is not EVERYONE
    )
    return {subject: denial for subject, denial in found if denial is not None}
