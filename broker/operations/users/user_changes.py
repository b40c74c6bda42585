"""Changes users and their rules on this node. Adding never deletes, and removing never grants.

A name is the same user under every login method, and the password file decides only one of them. So a user
who could also log in with a certificate, a key, a token, a callback or a hook is removed with a ban. Its
`deny` rules stay, because the patterns would otherwise give it more than it had once the ban is gone.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection, Iterable, Sequence
from itertools import islice
from typing import Any

from broker.auth.acl.exemptions import Exemptions
from broker.auth.acl.file import normalize_rule
from broker.auth.acl.report import mistakes_in_rules
from broker.auth.acl.rules import EVERYONE, Subject
from broker.auth.hashes import MAX_ITERATIONS, hash_pbkdf2
from broker.auth.password_file import check_password, check_user_name
from broker.core.ban_service import REMOVAL_REASON
from broker.embedding.arguments import check_text, wrong_type
from broker.errors import AlreadyExists, BrokerError, ConfigError, NotFound
from broker.mqtt.state import MqttState
from broker.operations.access_checks import check_rules_by_name, find_lockouts
from broker.operations.disconnection import Disconnector
from broker.operations.users.account_scope import AccountScope
from broker.operations.users.accounts import (
    AUDIENCES,
    MAX_LISTED,
    UNCHANGED,
    Accounts,
    check_writable,
    is_denial,
    list_briefly,
)
from broker.operations.users.login_permissions import warn_about_login_permissions
from broker.operations.users.reload_report import describe_other_edits
from broker.operations.users.removals import Removals
from broker.operations.users.user_import import UserImport
from broker.runtime.diagnostics import quote

log = logging.getLogger("broker.access")

MAX_RULES = 10_000  # in one change


async def prepare_arguments(arguments: dict[str, Any]) -> dict[str, Any]:
    """Return the arguments of a change as `UserChanges` takes them. Raise TypeError or ConfigError.

    The password is hashed here, so that all nodes write the same line and none is sent the password.
    """
    prepared = dict(arguments)
    if "user_name" in arguments:
        check_text("user_name", arguments["user_name"])
    for name in arguments.keys() & {"rules", "remove"}:
        prepared[name] = normalize_rules(arguments[name])
    if "password" in arguments:
        prepared["password"] = await _hash_password(arguments["password"], prepared.pop("iterations", None))
    return prepared


async def _hash_password(password: str | bytes, iterations: int | None) -> str:
    if not isinstance(password, str | bytes):
        raise wrong_type("password", "a string or bytes", password)
    try:
        data = password.encode(errors="surrogateescape") if isinstance(password, str) else password
    except UnicodeError:
        raise ConfigError("the password is not valid Unicode") from None
    check_password(data)
    if not iterations:
        return await asyncio.to_thread(hash_pbkdf2, data)
    if type(iterations) is not int or not 1 <= iterations <= MAX_ITERATIONS:
        raise ConfigError(f"iterations must be a whole number from 1 to {MAX_ITERATIONS}")
    return await asyncio.to_thread(hash_pbkdf2, data, iterations)


def normalize_rules(rules: Sequence[str]) -> list[str]:
    """Return the rules as they are written to a file. Raise TypeError or ConfigError."""
    if not isinstance(rules, list | tuple) or not all(isinstance(each, str) for each in rules):
        raise wrong_type("rules", 'a list of strings such as "read sensors/#"', rules)
    if len(rules) > MAX_RULES:
        raise ConfigError(f"one change may have at most {MAX_RULES} rules")
    return list(dict.fromkeys(map(normalize_rule, rules)))


class UserChanges:
    """One change. The caller holds the lock of reloads, and each *password* is a hash."""

    def __init__(self, core: MqttState, removals: Removals, listener: str) -> None:
        self._core = core
        self._bans = core.access.bans
        self._removals = removals
        self.scope = AccountScope(core, listener)
        self.accounts = self.scope.chosen
        self.report: dict[str, Any] = {"status": "changed"}  # with `notes` and `warnings`, if there are any

    async def run(self, action: str, arguments: dict[str, Any]) -> None:
        """Call the method *action*, and report what else has changed because it read the files again."""
        before = self.accounts.loaded_files()
        lockouts = find_lockouts(self._core)
        await getattr(self, action)(**arguments)
        self._warn_all(each for each in find_lockouts(self._core) if each not in lockouts)
        own = {line.subject for each in self.scope.covered for line in each.changed_lines}
        own.add(
            AUDIENCES[arguments["audience"]] if "audience" in arguments else arguments.get("user_name", "")
        )
        for text in await asyncio.to_thread(describe_other_edits, before, self.accounts.loaded_files(), own):
            self._note(text)

    def _note(self, text: str) -> None:
        log.info("%s", text)
        self.report.setdefault("notes", []).append(text)

    def _warn(self, text: str) -> None:
        log.warning("%s", text)
        self.report.setdefault("warnings", []).append(text)

    def _warn_all(self, texts: Iterable[str]) -> None:
        for text in texts:
            self._warn(text)

    def _warn_about_mistakes(self, subject: Subject, rules: Sequence[str]) -> None:
        self._warn_all(islice(mistakes_in_rules(subject, rules), MAX_LISTED))

    def _warn_about_logins(self, restricted: Collection[Subject]) -> None:
        self._warn_all(warn_about_login_permissions(self._core, self.accounts.listener, restricted))

    def _report_exemptions(self, found: Iterable[Exemptions]) -> None:
        for each in islice(found, MAX_LISTED):
            if each.accidental:
                self._warn(each.describe_accidental())
            if each.chosen:
                self._note(each.describe_chosen())

    async def add_user(self, user_name: str, password: str, rules: Sequence[str]) -> None:
        """Write the rules first, so that a crash cannot leave a user without its `deny` rules."""
        accounts = self.accounts
        check_user_name(user_name)
        path = accounts.require_password_file()
        rules = normalize_rules(rules)
        gaps = self.scope.check_rules(user_name, rules, (), is_new=True)
        if rules:
            accounts.require_acl_file()
        await accounts.read_again(UNCHANGED)  # another program may have added the user
        if accounts.hash_of(user_name) not in (None, password):
            raise AlreadyExists(f"{path} has a user {quote(user_name)} already")
        check_writable(path)
        earlier = [each for each in self.scope.rules_of(user_name, is_new=True) if each not in rules]
        if rules:
            await accounts.write_rules(user_name, rules, [])
        await accounts.write_password(user_name, password, is_new=True)
        self.report["status"] = "added"
        log.info("added the user %s with %s", quote(user_name), _summarize(rules))
        if earlier:
            self._note(f"{quote(user_name)} keeps {_summarize(earlier)}, which the ACL file already had")
        self._warn_about_mistakes(user_name, rules)
        self._report_exemptions(await accounts.find_exemptions([user_name]))
        self._warn_all([*gaps, *self.scope.other_passwords(user_name, [accounts])])
        self._warn_all(accounts.warn_about_nested_names([user_name]))
        await self._readmit(user_name)

    async def import_users(
        self,
        users: Sequence[str],
        entries: Sequence[str],
        update: bool,
        check: bool,
        replace_rules: bool = False,
        replace_passwords: bool = False,
    ) -> None:
        """See `UserImport.prepare`; *entries* are its rules. With *check*, only report what would change."""
        change = UserImport(self.scope, update or replace_rules, replace_rules, replace_passwords)
        await change.prepare(users, entries)
        rule_count = sum(map(len, change.rules.values()))
        excess = change.list_excess()
        if not check and (change.hashes or change.new_passwords or change.edits):
            await change.apply()
            names = list_briefly(list(change.hashes)) or "none"
            log.info("imported %d rules and %d users: %s", rule_count, len(change.hashes), names)
            if replace_rules and excess:
                log.info("the import removed %s", _summarize(excess))
            if change.new_passwords:
                log.info("the import changed the passwords of %s", list_briefly(list(change.new_passwords)))
        self.report.update(
            status="checked" if check else "imported",
            added=list(change.hashes),
            existing=len(change.existing),
            rules_added=rule_count,
            rules_removed=len(excess) if replace_rules else 0,
            passwords_replaced=len(change.new_passwords),
            excess_rules=excess,
            notes=list(change.notes()),
            warnings=list(change.warnings(self._bans)),
        )
        self._warn_about_logins({name for name, edit in change.edits.items() if edit.old})
        if not check:
            changed = dict.fromkeys([*change.hashes, *change.rules])
            self._report_exemptions(await self.accounts.find_exemptions(changed))

    async def set_password(self, user_name: str, password: str) -> None:
        check_user_name(user_name)
        files = self._writable_password_files(user_name) or [self.accounts]
        for each in files:
            await each.write_password(user_name, password, is_new=False)
        log.info("changed the password of the user %s", quote(user_name))
        self._warn_all(self.scope.other_passwords(user_name, files))

    def _writable_password_files(self, user_name: str) -> list[Accounts]:
        """Return the files that have the user. Raise BrokerError before any of them is changed."""
        files = self.scope.password_files(user_name)
        for each in files:
            check_writable(each.require_password_file())
        return files

    async def delete_user(self, user_name: str) -> None:
        """Cut the user off first, even if the ACL file is broken. Its wills still need its rules."""
        accounts = self.accounts
        clients = Disconnector(self._core)
        methods = accounts.other_login_methods(user_name)
        elsewhere = accounts.other_login_methods(user_name, anywhere=True)
        if accounts.listener:
            elsewhere += [f"its password in {path}" for path in accounts.other_password_files(user_name)]
        is_cut_off = bool(methods) or not elsewhere
        sessions = clients.sessions_of(user_name) if is_cut_off else []
        if not (self.scope.find_user(user_name) or sessions):
            await self._require_user(user_name, methods)
        files = self._writable_password_files(user_name)
        if accounts.password_path and accounts not in files:  # the user may have been added in an editor
            files.append(accounts)
        try:
            if methods:  # first, because a callback decides about a name that has no password
                await self._ban(user_name, methods)
        finally:
            for each in files:
                await each.write_password(user_name, None)
        self.report["status"] = "removed"
        log.info("removed the user %s", quote(user_name))
        if not is_cut_off:
            self._warn(f"{quote(user_name)} can still use another listener with {' or '.join(elsewhere)}")
        elif not self._is_store_closed():
            queued = sum(each.queued_count for each in self._core.sessions if each.user_name == user_name)
            await clients.disconnect_user(user_name, delete_sessions=True)
            if sessions:
                self._note(f"ended the sessions of {quote(user_name)}: {list_briefly(sessions)}")
            if queued:
                self._note(f"messages that were waiting in them: {queued}")
        for each in self.scope.acl_files(user_name):
            try:
                await self._delete_rules(each, user_name, keeps_denials=bool(elsewhere))
            except BrokerError as error:
                raise type(error)(f"the user can no longer log in, but its rules remain: {error}") from None

    async def _require_user(self, user_name: str, methods: list[str]) -> None:
        for each in self.scope.covered:
            await each.read_again(UNCHANGED)
        ban = self._bans.of_user(user_name)
        is_only_banned = ban is not None and not ban.reason.endswith(REMOVAL_REASON)
        if self.scope.find_user(user_name) or (methods and is_only_banned):
            return
        if not methods:
            paths = sorted({each.password_path for each in self.scope.covered if each.password_path})
            if len(paths) > 1:
                raise NotFound(f"there is no user {quote(user_name)} in {' or '.join(paths)}")
            raise NotFound(f"{self.accounts.require_password_file()} has no user {quote(user_name)}")
        raise NotFound(
            f"there is no user {quote(user_name)} with a password, rules or a session; to keep that name "
            f"from logging in with {' or '.join(methods)}, use `pybroker ctl ban --user`, and then delete "
            "the user, so that the ban outlasts the store"
        )

    def _is_store_closed(self) -> bool:
        return self._core.journal.has_store and not self._core.journal.ready

    async def _ban(self, user_name: str, methods: list[str]) -> None:
        self._warn_all(await self._removals.remove(user_name))
        if self._bans.of_user(user_name):
            self._note(f"banned {quote(user_name)}, which could otherwise log in with {' or '.join(methods)}")

    async def _delete_rules(self, accounts: Accounts, user_name: str, keeps_denials: bool) -> None:
        await accounts.read_again()
        kept = [each for each in accounts.rules_of(user_name) if keeps_denials and is_denial(each)]
        if removed := await accounts.write_rules(user_name, kept, None):
            where = f" from {accounts.acl_path}" if accounts is not self.accounts else ""
            self._note(f"removed {_summarize(removed)} of {quote(user_name)}{where}")
        if kept:
            self._note(f"kept {_summarize(kept)} of {quote(user_name)}, which restrict its other logins")

    async def _readmit(self, user_name: str) -> None:
        ban = self._bans.of_user(user_name)
        if ban is not None and ban.reason != REMOVAL_REASON:
            self._warn(f"{quote(user_name)} is banned; lift that with `pybroker ctl unban --user`")
        elif await self._removals.readmit(user_name):
            self._warn(
                f"lifted the ban from the removal of {quote(user_name)}, so any earlier certificate, key or "
                "token with that name is accepted again"
            )
            self._warn_all(self._removals.failures)

    async def set_rules(
        self, user_name: str, rules: Sequence[str], keep: bool = False, remove: Sequence[str] = ()
    ) -> None:
        """With *keep*, remove only the rules in *remove*, which the caller has seen."""
        _check_rule_user(user_name)
        await self._change_rules(
            user_name, f"the user {quote(user_name)}", rules, remove if keep or remove else None
        )
        if not all(map(is_denial, normalize_rules(rules))):  # this is how a user without a password is added
            await self._readmit(user_name)

    async def set_common_rules(
        self, audience: str, rules: Sequence[str], keep: bool = False, remove: Sequence[str] = ()
    ) -> None:
        subject = AUDIENCES[audience]
        whom = "every client" if subject is EVERYONE else "anonymous clients"
        await self._change_rules(subject, whom, rules, remove if keep or remove else None)

    async def _change_rules(
        self, subject: Subject, whom: str, rules: Sequence[str], old: Sequence[str] | None
    ) -> None:
        old = None if old is None else normalize_rules(old)
        if rules and (isinstance(subject, str) or any("%u" in each for each in rules)):
            check_rules_by_name(self._core, self.accounts.acl_path)
        gaps = self.scope.check_rules(subject, normalize_rules(rules), old)
        exemptions = (
            await self.accounts.check_denials_hold(normalize_rules(rules)) if subject is EVERYONE else []
        )
        removed = await self.accounts.write_rules(subject, normalize_rules(rules), old)
        log.info("gave %s %s", whom, _summarize(self.accounts.rules_of(subject)))
        self._warn_about_mistakes(subject, normalize_rules(rules))
        self._report_exemptions(
            exemptions if subject is EVERYONE else await self.accounts.find_exemptions([subject])
        )
        self._warn_all(gaps)
        if grants := [each for each in removed if not is_denial(each)]:
            self._note(f"removed {_summarize(grants)} of {whom}")
            self._warn_about_logins({subject})
        if denials := [each for each in removed if is_denial(each)]:
            self._warn(f"removed {_summarize(denials)} of {whom}, so other rules may now grant those topics")


def _check_rule_user(user_name: str) -> None:
    """Unlike a password file, an ACL file can hold a name with a colon, such as that of a certificate."""
    if not user_name or not user_name.isprintable() or user_name != user_name.strip():
        raise ConfigError(
            f"invalid user name {quote(user_name)}: it must not be empty, start or end with a space, "
            "or contain control characters"
        )


def _summarize(rules: Sequence[str]) -> str:
    return f"the rules {list_briefly(rules)}" if rules else "no rules"
