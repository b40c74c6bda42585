"""Says which users and rules a reload has changed, and what it has left behind."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Container, Iterator

from broker.auth.acl.report import find_mistakes
from broker.auth.acl.rules import EVERYONE, Rule, RuleSet, Subject
from broker.core.state import Core
from broker.operations.reloading import ReloadResult
from broker.operations.users.accounts import Accounts, LoadedFiles, list_briefly
from broker.operations.users.login_permissions import warn_about_login_permissions
from broker.runtime.text_files import in_steps

log = logging.getLogger("broker.access")


async def add_effects(result: ReloadResult, core: Core, before: LoadedFiles) -> None:
    accounts = Accounts(core)
    after = accounts.loaded_files()
    logged_count = len(result.warnings)
    removed = await asyncio.to_thread(_compare_users, result, before, after)
    wider, restricted = await asyncio.to_thread(_compare_rules, result, before, after)
    for text in result.warnings[logged_count:]:
        log.warning("%s", text)
    wider += warn_about_login_permissions(core, "", restricted)
    wider += _describe_banned_additions(core, before, after)
    wider += _describe_remaining_logins(core, accounts, removed)
    for text in wider:
        log.warning("%s", text)
    result.warnings.extend(wider)
    if removed and (
        left := [
            each.client_id for each in core.sessions if each.user_name in removed and each.expiry_interval
        ]
    ):
        result.notes.append(
            f"the sessions {list_briefly(left)} of removed users remain; "
            "`pybroker ctl forget USER` deletes them"
        )
    for text in result.notes:
        log.info("%s", text)
    for service in core.services:
        warnings, notes = await service.review()
        result.warnings.extend(warnings)
        result.notes.extend(notes)
    if "bridges" in result.applied or "forwards" in result.applied:
        result.warnings.extend(text for service in core.services for text in service.leftovers())


def _describe_remaining_logins(core: Core, accounts: Accounts, removed: set[str]) -> list[str]:
    """Warn about users who have lost their passwords, but can log in in another way."""
    names = [
        name
        for name in sorted(removed)
        if not core.access.bans.of_user(name) and accounts.other_login_methods(name, anywhere=True)
    ]
    if not names:
        return []
    methods = " or ".join(accounts.other_login_methods(names[0], anywhere=True))
    return [
        f"the removed users {list_briefly(names)} can still log in with {methods}; "
        "stop that with `pybroker ctl ban --user NAME`"
    ]


def _describe_banned_additions(core: Core, before: LoadedFiles, after: LoadedFiles) -> list[str]:
    bans = core.access.bans
    names = {
        name
        for name in (key.partition("/")[2] for key in bans.entries)
        for path, hashes in after.hashes.items()
        if name in hashes and name not in before.hashes.get(path, ()) and bans.of_user(name)
    }
    advice = "lift that with `pybroker ctl unban --user NAME`"
    return [f"the added users {list_briefly(sorted(names))} stay banned; {advice}"] if names else []


def describe_other_edits(before: LoadedFiles, after: LoadedFiles, own: Container[Subject]) -> list[str]:
    """Name the direct edits that came into force with a live change to the *own* subjects."""
    result = ReloadResult()
    _compare_users(result, before, after, own)
    wider, _ = _compare_rules(result, before, after, own)
    return [f"also applied an edit of the file, which {text}" for text in (*result.notes, *wider)]


def _compare_users(
    result: ReloadResult, before: LoadedFiles, after: LoadedFiles, skipped: Container[Subject] = ()
) -> set[str]:
    """Add the notes, and return the users that are no longer in any file."""
    gone: set[str] = set()
    for path in before.hashes | after.hashes:
        old = before.hashes.get(path, {})
        new = after.hashes.get(path, {})
        differing = [name for name, encoded in in_steps(new.items()) if old.get(name) != encoded]
        changes = {
            "added the users": [name for name in differing if name not in old],
            "removed the users": [name for name in in_steps(old) if name not in new],
            "changed the passwords of": [name for name in differing if name in old],
        }
        changes = {verb: [each for each in names if each not in skipped] for verb, names in changes.items()}
        result.notes.extend(_describe(path, changes))
        gone.update(changes["removed the users"])
    return {name for name in gone if not any(name in each for each in after.hashes.values())}


def _compare_rules(
    result: ReloadResult, before: LoadedFiles, after: LoadedFiles, skipped: Container[Subject] = ()
) -> tuple[list[str], set[Subject]]:
    """Add the notes and mistakes.

    Return a text for each file that has lost `deny` rules, and the subjects that may now do less.
    """
    wider = []
    restricted: set[Subject] = set()
    for path in before.rules | after.rules:
        old = _changed_rules(before.rules.get(path), after.rules.get(path), skipped)
        new = _changed_rules(after.rules.get(path), before.rules.get(path), skipped)
        added = [text for text in in_steps(new) if text not in old]
        removed = [text for text in in_steps(old) if text not in new and old[text].access != "deny"]
        if denials := [text for text in in_steps(old) if text not in new and old[text].access == "deny"]:
            names = list_briefly(denials)
            wider.append(f"removed the rules {names} ({path}), so other rules may now grant those topics")
        result.notes.extend(_describe(path, {"added the rules": added, "removed the rules": removed}))
        if added:
            result.warnings.extend(
                find_mistakes(path, after.rules[path], None, [new[text] for text in added])
            )
        if path in after.rules:
            restricted.update(_subject_of(old[text]) for text in removed)
    return wider, restricted


def _subject_of(rule: Rule) -> Subject:
    return EVERYONE if rule.is_pattern else rule.user_name


def _changed_rules(
    rules: RuleSet | None, other: RuleSet | None, skipped: Container[Subject]
) -> dict[str, Rule]:
    """Return the rules by their text, except for the subjects that have the same ones in *other*."""
    if rules is None or rules is other:
        return {}
    return {
        _text_of(rule): rule
        for subject in rules.changed_subjects(other or RuleSet(()))
        if subject not in skipped
        for rule in rules.rules_of(subject)
    }


def _text_of(rule: Rule) -> str:
    subject = "every client" if rule.is_pattern else rule.user_name or "anonymous clients"
    return f"{subject}: {rule.access} {rule.topic_filter}"


def _describe(path: str, changes: dict[str, list[str]]) -> Iterator[str]:
    return (f"{change} {list_briefly(items)} ({path})" for change, items in changes.items() if items)
