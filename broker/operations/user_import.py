"""Adds many users to this node's files, either all of them or none.

A user that has a password already is left as it is, so an old list cannot undo later changes. Nothing is
deleted, and no ban is lifted.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from broker.auth.acl.file import RuleEdit, normalize_rule
from broker.auth.acl.report import mistakes_in_rules
from broker.auth.hashes import parse_hash
from broker.auth.password_file import check_user_name
from broker.core.bans import BanTable
from broker.errors import AlreadyExists, BrokerError, ConfigError
from broker.operations.account_scope import AccountScope
from broker.operations.accounts import MAX_LISTED, SAVED, UNCHANGED, Accounts, check_writable, list_briefly
from broker.runtime.diagnostics import quote
from broker.runtime.text_files import in_steps


@dataclass
class UserImport:
    """What an import changes. Call `prepare`, and then `apply`."""

    scope: AccountScope
    hashes: dict[str, str] = field(default_factory=dict)  # of the new users
    rules: dict[str, list[str]] = field(default_factory=dict)  # those that the file lacks
    existing: list[str] = field(default_factory=list)
    _differing: list[str] = field(default_factory=list)  # existing users that do not get their rules
    _prepared: list[str] = field(default_factory=list)  # new users that have other rules already
    _mistakes: list[str] = field(default_factory=list)
    _gaps: dict[str, None] = field(default_factory=dict)  # warnings about other listeners

    @property
    def accounts(self) -> Accounts:
        return self.scope.chosen

    async def prepare(self, users: Sequence[str], rules: Sequence[str], update: bool) -> None:
        """Compare `NAME:HASH` and `NAME:RULE` entries with the files. Raise BrokerError.

        Only a new user has a hash. With *update*, existing users get their rules too.
        """
        accounts = self.accounts
        password_path = accounts.require_password_file()
        await accounts.read_again(UNCHANGED)
        await asyncio.to_thread(self._compare, users, rules, update)
        if self.hashes:
            check_writable(password_path)
        if self.rules:
            check_writable(accounts.require_acl_file())

    def _compare(self, users: Sequence[str], rules: Sequence[str], update: bool) -> None:
        hashes = _parse_users(users)
        for name, wanted in in_steps(_parse_rules(rules, hashes).items()):
            stored = self.accounts.hash_of(name)
            if stored and hashes[name] not in ("", stored):
                raise AlreadyExists(f"there is a user {quote(name)} with another password{UNCHANGED}")
            present = set(self.accounts.rules_of(name))
            missing = [rule for rule in wanted if rule not in present]
            if stored:
                self.existing.append(name)
            else:
                self.hashes[name] = hashes[name]
                if set(self.scope.rules_of(name, is_new=True)).difference(wanted):
                    self._prepared.append(name)
                self._gaps |= dict.fromkeys(self.scope.other_passwords(name, [self.accounts]))
            if update or not stored:
                self._gaps |= dict.fromkeys(self.scope.check_rules(name, list(wanted), (), is_new=True))
            if missing and stored and not update:
                self._differing.append(name)
            elif missing:
                self.rules[name] = missing
                self._mistakes += mistakes_in_rules(name, missing)

    async def apply(self) -> None:
        """Write the rules first, so that a crash cannot leave a user without its `deny` rules."""
        accounts = self.accounts
        if lacking := [name for name, encoded in self.hashes.items() if not encoded]:
            raise ConfigError(f"the new users {list_briefly(lacking)} have no password{UNCHANGED}")
        if self.rules:
            await accounts.edit_rules({name: RuleEdit(rules, ()) for name, rules in self.rules.items()})
        try:
            if self.hashes:
                await accounts.add_passwords(self.hashes)
        except BrokerError:
            if self.rules:  # the rules in force are still those from before the import
                await accounts.edit_rules({name: RuleEdit(accounts.rules_of(name)) for name in self.rules})
            accounts.changed_lines.clear()
            raise
        await accounts.read_again(SAVED)

    def notes(self) -> Iterator[str]:
        if self._prepared:
            yield f"the new users {list_briefly(self._prepared)} also keep their rules in the ACL file"
        if updated := [name for name in self.existing if name in self.rules]:
            yield f"the existing users {list_briefly(updated)} get more rules"

    def warnings(self, bans: BanTable) -> Iterator[str]:
        if self._differing:
            names = list_briefly(self._differing)
            yield f"the existing users {names} lack some of these rules; --update adds them"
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
        by_user[name][normalize_rule(rule)] = None
    return by_user
