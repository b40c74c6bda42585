"""Adds many users to this node's files, either all of them or none.

By default, a user that has a password already is left as it is, so an old list cannot undo later changes.
No import deletes a user or a `deny` rule, or lifts a ban.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from broker.auth.acl.file import RuleEdit, normalize_rule
from broker.auth.acl.report import check_syntax, mistakes_in_rules
from broker.auth.acl.rules import Subject
from broker.auth.hashes import parse_hash
from broker.auth.password_file import check_user_name
from broker.core.bans import BanTable
from broker.errors import AlreadyExists, BrokerError, ConfigError
from broker.operations.users.account_scope import AccountScope
from broker.operations.users.accounts import (
    MAX_LISTED,
    SAVED,
    UNCHANGED,
    Accounts,
    check_writable,
    is_denial,
    list_briefly,
)
from broker.runtime.diagnostics import quote
from broker.runtime.text_files import in_steps


@dataclass
class UserImport:
    """What an import changes. Call `prepare`, and then `apply`."""

    scope: AccountScope
    updates: bool  # existing users get the rules that they lack
    replaces_rules: bool  # and lose their other grants
    replaces_passwords: bool
    edits: dict[Subject, RuleEdit] = field(default_factory=dict)
    new_passwords: dict[str, str] = field(default_factory=dict)  # the hashes of existing users
    hashes: dict[str, str] = field(default_factory=dict)  # of the new users
    rules: dict[str, list[str]] = field(default_factory=dict)  # those that the file lacks
    existing: list[str] = field(default_factory=list)
    _differing: list[str] = field(default_factory=list)  # existing users that do not get their rules
    _prepared: list[str] = field(default_factory=list)  # new users that have other rules already
    _excess: dict[str, list[str]] = field(default_factory=dict)  # the grants that only the file has
    _kept_denials: list[str] = field(default_factory=list)
    _mistakes: list[str] = field(default_factory=list)
    _gaps: dict[str, None] = field(default_factory=dict)  # warnings about other listeners

    @property
    def accounts(self) -> Accounts:
        return self.scope.chosen

    async def prepare(self, users: Sequence[str], rules: Sequence[str]) -> None:
        """Compare `NAME[:HASH]` and `NAME:RULE` entries with the files. Raise BrokerError."""
        accounts = self.accounts
        password_path = accounts.require_password_file()
        await accounts.read_again(UNCHANGED)
        await asyncio.to_thread(self._compare, users, rules)
        if self.hashes or self.new_passwords:
            check_writable(password_path)
        if self.edits:
            check_writable(accounts.require_acl_file())

    def _compare(self, users: Sequence[str], rules: Sequence[str]) -> None:
        hashes = _parse_users(users)
        for name, wanted in in_steps(_parse_rules(rules, hashes).items()):
            self._compare_password(name, hashes[name])
            self._compare_rules(name, wanted)

    def _compare_password(self, name: str, encoded: str) -> None:
        if stored := self.accounts.hash_of(name):
            self.existing.append(name)
            if encoded in ("", stored):
                return
            if not self.replaces_passwords:
                raise AlreadyExists(f"there is a user {quote(name)} with another password{UNCHANGED}")
        (self.new_passwords if stored else self.hashes)[name] = encoded
        self._gaps |= dict.fromkeys(self.scope.other_passwords(name, [self.accounts]))

    def _compare_rules(self, name: str, wanted: dict[str, None]) -> None:
        is_new = name in self.hashes
        present = dict.fromkeys(self.accounts.rules_of(name))
        missing = [rule for rule in wanted if rule not in present]
        if not (is_new or self.updates):
            if missing:
                self._differing.append(name)
            return
        others = [rule for rule in present if rule not in wanted]
        if self.updates:
            self._excess[name] = [rule for rule in others if not is_denial(rule)]
            self._kept_denials += (f"{name}:{rule}" for rule in others if is_denial(rule))
        removed = set(self._excess[name] if self.replaces_rules else ())
        if is_new and set(self.scope.rules_of(name, is_new=True)).difference(wanted, removed):
            self._prepared.append(name)
        self._gaps |= dict.fromkeys(self.scope.check_rules(name, list(wanted), list(removed), is_new=True))
        if missing or removed:
            self.edits[name] = RuleEdit(missing, removed)
        if missing:
            self.rules[name] = missing
            self._mistakes += mistakes_in_rules(name, missing)

    def list_excess(self) -> list[str]:
        """Return the grants that the users have beyond those of the import, as `NAME:RULE`."""
        return [f"{name}:{rule}" for name, rules in self._excess.items() for rule in rules]

    async def apply(self) -> None:
        """Write the rules first, so that a crash cannot leave a user without its `deny` rules."""
        accounts = self.accounts
        if lacking := [name for name, encoded in self.hashes.items() if not encoded]:
            raise ConfigError(f"the new users {list_briefly(lacking)} have no password{UNCHANGED}")
        if self.edits:
            await accounts.edit_rules(self.edits)
        try:
            if self.hashes or self.new_passwords:
                await accounts.edit_passwords(self.hashes, self.new_passwords)
        except BrokerError:
            if self.edits:  # the rules in force are still those from before the import
                await accounts.edit_rules({name: RuleEdit(accounts.rules_of(name)) for name in self.edits})
            accounts.changed_lines.clear()
            raise
        await accounts.read_again(SAVED)

    def notes(self) -> Iterator[str]:
        if self._prepared:
            yield f"the new users {list_briefly(self._prepared)} also keep their rules in the ACL file"
        if updated := [name for name in self.existing if name in self.rules]:
            yield f"the existing users {list_briefly(updated)} get more rules"
        if self._kept_denials:
            yield (
                f"the rules {list_briefly(self._kept_denials)} stay, because an import lifts no restriction; "
                "remove them with `pybroker ctl rules`"
            )

    def warnings(self, bans: BanTable) -> Iterator[str]:
        if self._differing:
            names = list_briefly(self._differing)
            yield f"the existing users {names} lack some of these rules; --update adds them"
        if not self.replaces_rules and (excess := self.list_excess()):
            yield f"the rules {list_briefly(excess)} grant more than the import; --replace-rules removes them"
        if banned := [name for name in self.hashes if bans.of_user(name)]:
            yield f"the users {list_briefly(banned)} stay banned; lift that with `pybroker ctl unban --user`"
        yield from list(self._gaps)[:MAX_LISTED]
        yield from self.accounts.warn_about_nested_names(self.hashes)
        yield from list(dict.fromkeys(self._mistakes))[:MAX_LISTED]


def _parse_users(users: Sequence[str]) -> dict[str, str]:
    hashes: dict[str, str] = {}
    for entry in in_steps(users):
        name, _, encoded = entry.partition(":")
        check_user_name(name)
        try:
            if name in hashes:
                raise ValueError("the name is listed twice")
            if encoded:
                parse_hash(encoded)
        except ValueError as error:
            raise ConfigError(f"user {quote(name)}: {error}") from None
        hashes[name] = encoded
    return hashes


def _parse_rules(rules: Sequence[str], hashes: dict[str, str]) -> dict[str, dict[str, None]]:
    by_user: dict[str, dict[str, None]] = {name: {} for name in hashes}
    for entry in in_steps(rules):
        name, _, rule = entry.partition(":")
        if name not in by_user:
            raise ConfigError(f"there is a rule for {quote(name)}, which is not among the users")
        rule = normalize_rule(rule)
        check_syntax(rule, name)
        by_user[name][rule] = None
    return by_user
