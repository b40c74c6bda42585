"""Decides which files a request about users covers, when listeners have password or ACL files of their own.

A request that names a listener covers only that listener's files. Any other covers the user wherever it can
log in: a listing, a new password and a removal use every file that has the user. Rules go to one file only,
because a grant that is meant for one listener must not open another. So a change of rules is refused if it
would apply nowhere, or if another ACL file would undo a restriction. Each listener that a change leaves out
gets a warning.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain

from broker.auth.acl.file import check_new_rules
from broker.auth.acl.rules import EVERYONE, Subject
from broker.core.state import Core
from broker.errors import BrokerError
from broker.operations.users.accounts import NAME_A_LISTENER, UNCHANGED, Accounts, User, is_denial
from broker.runtime.diagnostics import quote


class AccountScope:
    def __init__(self, core: Core, listener: str = "") -> None:
        """Raise NotFound if there is no such listener."""
        self._core = core
        self._names_listener = bool(listener)
        self.chosen = Accounts(core, listener)  # takes new users and rules
        self._listeners = self.chosen.of_each_listener()
        if all(each.paths == self.chosen.paths for each in self._listeners):
            self._listeners = []
        self.covered = [self.chosen] if listener else [self.chosen, *self._listeners]

    # ---- reading

    def user_names(self) -> Iterator[str]:
        if len(self.covered) == 1:
            return self.chosen.user_names()
        return iter(dict.fromkeys(chain.from_iterable(each.user_names() for each in self.covered)))

    def find_user(self, user_name: str) -> User | None:
        """Return the user, with the rules from all listeners where it can log in."""
        has_password = any(each.hash_of(user_name) for each in self.covered)
        if not (has_password or any(each.rules_of(user_name) for each in self.covered)):
            return None
        return User(
            user_name=user_name,
            has_password=has_password,
            rules=self.rules_of(user_name),
            connections=self._core.access.users.get(user_name, 0),
            is_banned=self._core.access.bans.of_user(user_name) is not None,
        )

    def rules_of(self, user_name: str, *, is_new: bool = False) -> list[str]:
        usable = [] if self._names_listener else self._open_to(user_name, is_new)
        return list(
            dict.fromkeys(rule for each in usable or self.covered for rule in each.rules_of(user_name))
        )

    def describe_listeners(self) -> list[str]:
        """Return a line about the files of each listener, unless the request covers only one pair."""
        return [
            f"{_name(each)} has {_describe_file('password', each.password_path)} and {_describe_acl(each)}"
            for each in self.covered[1:]
        ]

    def password_files(self, user_name: str) -> list[Accounts]:
        """Return the covered password files that have the user."""
        holders = [each for each in self.covered if each.hash_of(user_name)]
        return list({each.password_path: each for each in reversed(holders)}.values())

    def acl_files(self, user_name: str) -> list[Accounts]:
        """Return the chosen ACL file, and the other covered ones that have rules for the user."""
        holders = [each for each in self.covered if each is self.chosen or each.rules_of(user_name)]
        return list({each.acl_path: each for each in reversed(holders) if each.acl_path}.values())

    def other_passwords(self, user_name: str, changed: Iterable[Accounts]) -> Iterator[str]:
        """Yield a warning for each listener that has a password for the user in a file that stays."""
        paths = {each.password_path for each in changed}
        for each in self._listeners:
            if each.password_path not in paths and each.hash_of(user_name):
                yield f"{quote(user_name)} keeps its password on {_name(each)}, in {each.password_path}"

    # ---- checking a change of rules

    def check_rules(
        self, subject: Subject, rules: Sequence[str], old: Sequence[str] | None, *, is_new: bool = False
    ) -> list[str]:
        """Return warnings about the listeners that a `RuleEdit` leaves out, or raise BrokerError.

        With *is_new*, the subject is about to get a password in the chosen file.
        """
        check_new_rules(subject, rules)
        usable = self._open_to(subject, is_new)
        missed = [each for each in usable if each.acl_path != self.chosen.acl_path]
        if not rules and old is not None and not old:
            return [f"{_name(each)} has {_describe_acl(each)}" for each in missed if not each.acl_path]
        if missed and not self._names_listener:
            applies_nowhere = len(missed) == len(usable)
            if applies_nowhere or any(_allows_more(each, subject, rules, old) for each in missed):
                addresses = ", ".join(each.url for each in usable if each.acl_path and each.url)
                advice = f"{NAME_A_LISTENER}: {addresses}" if addresses else "set its acl.file and reload"
                raise BrokerError(f"the rules would not apply on {_list(missed)}{UNCHANGED}; {advice}")
        return [f"the rules do not apply on {_list([each])}" for each in missed]

    def _open_to(self, subject: Subject, is_new: bool) -> list[Accounts]:
        """Return the listeners where the subject can log in, or none if they all have the same files."""
        if subject is EVERYONE:
            return self._listeners
        if not isinstance(subject, str):
            return [each for each in self._listeners if each.admits_anonymous]
        return [
            each
            for each in self._listeners
            if (is_new and each.password_path == self.chosen.password_path)
            or each.hash_of(subject)
            or each.other_login_methods(subject)
        ]


def _allows_more(other: Accounts, subject: Subject, rules: Sequence[str], old: Sequence[str] | None) -> bool:
    """Return True if another ACL file has a grant that an edit removes, or lacks a denial that it adds."""
    if not other.acl_path:  # the settings exempt this listener from all rules
        return False
    present = set(other.rules_of(subject))
    removed = (present if old is None else present.intersection(old)).difference(rules)
    denials = {rule for rule in rules if is_denial(rule)}
    return not all(map(is_denial, removed)) or not denials <= present


def _name(accounts: Accounts) -> str:
    return f"the listener {accounts.url}" if accounts.url else "the embedding program's listener"


def _list(listeners: Iterable[Accounts]) -> str:
    return ", or on ".join(f"{_name(each)}, which has {_describe_acl(each)}" for each in listeners)


def _describe_file(kind: str, path: str | None) -> str:
    return f"the {kind} file {path}" if path else f"no {kind} file"


def _describe_acl(accounts: Accounts) -> str:
    return _describe_file("ACL", accounts.acl_path) + (
        "" if accounts.acl_path else ", so it allows every topic"
    )
