"""Reads and writes the users in a running broker's password file, and the rules in its ACL file.

A change edits one file in a worker thread. The broker then reads that file as a reload would, including
whatever else has been written to it.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import hashlib
import os
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import Literal, NamedTuple

from broker.auth import Authenticator
from broker.auth.acl.exemptions import Exemptions, find_exemptions
from broker.auth.acl.file import RuleEdit, RuleReader, edit_rules
from broker.auth.acl.hook import AclFile
from broker.auth.acl.rules import EVERYONE, Rule, RuleSet, Subject
from broker.auth.password_file import edit_users, set_user
from broker.auth.passwords import Passwords
from broker.core.reload import prepare_all
from broker.core.revocation import forget_permissions, recheck_sessions
from broker.core.state import Core
from broker.errors import AlreadyExists, BrokerError, ConfigError, NotFound
from broker.mqtt.listeners import Endpoint, Listeners
from broker.operations.access_checks import check_pattern_denials
from broker.operations.mounts import check_not_replaced
from broker.operations.reloading import apply_user_changes
from broker.runtime.diagnostics import quote
from broker.runtime.text_files import Lines, edit_lines, in_steps
from broker.transport.address import parse_address

Audience = Literal["everyone", "anonymous"]
AUDIENCES: dict[str, Subject] = {"everyone": EVERYONE, "anonymous": None}
MAX_LISTED = 10
UNCHANGED = ": nothing was changed"
SAVED = ": your change is saved and will then apply"
NO_PASSWORD_FILE = "{} has no password file; set auth.password_file and reload, or run `pybroker init`"
NAME_A_LISTENER = "name one with --listener in `pybroker ctl`, or with `listener` in a call"
NO_ACL_FILE = "{} has no ACL file, so every user may use every topic; set acl.file and reload"


@dataclass(frozen=True, slots=True, kw_only=True)
class User:
    """A user at the time it was listed.

    Attributes:
        user_name: The User Name.
        has_password: Whether it is in a password file. Otherwise it only has rules.
        rules: Its own lines of the ACL file without the word `topic`, such as `read sensors/#`.
        connections: The number of its connections.
        is_banned: Whether a ban names it.
    """

    user_name: str
    has_password: bool
    rules: list[str]
    connections: int
    is_banned: bool = False


class ChangedLine(NamedTuple):
    """A password or a rule that was written or deleted."""

    subject: Subject
    rule: str  # empty for a password
    value: str | None  # the hash or the rule, or None if the line was deleted
    hashes: Sequence[str] = ()  # the user's, before and after


class LoadedFiles(NamedTuple):
    """The contents in force, by path. Reading a changed file replaces its object."""

    hashes: dict[str, dict[str, str]]
    rules: dict[str, RuleSet]


class Accounts:
    """The files of one listener. The caller holds the lock of reloads while it makes a change."""

    def __init__(self, core: Core, listener: str | Endpoint = "") -> None:
        """Without *listener*, use the top-level files, or else the only ones. Raise NotFound."""
        self._core = core
        listeners = next(each for each in core.services if isinstance(each, Listeners))
        self._endpoints = listeners.endpoints
        of_hooks = [hook for hook in core.hooks.all if isinstance(hook, Authenticator)]
        authenticators = [*listeners.authenticators.values(), *of_hooks]
        readers = [each.passwords for each in authenticators if each.passwords is not None]
        acl_files = [*core.access.grants.sources.files.values()] if core.access.grants else []
        acl_hooks = [each for each in core.hooks.all if isinstance(each, AclFile)]
        acls = [each for each in acl_files if isinstance(each, AclFile)] + acl_hooks
        password_path = core.config.auth.password_file or _only({each.path for each in readers})
        acl_path = core.config.acl.file or _only({each.path for each in acls})
        self._policies = [each.policy for each in listeners.endpoints]
        if core.access.unbound_listeners or not self._policies:
            self._policies.append(core.access.default_policy)
        self._all_policies = self._policies
        self.url = ""  # of the listener, for messages
        self.listener = listener if isinstance(listener, str) else listener.settings.address
        if listener:
            endpoint = _find_endpoint(self._endpoints, listener) if isinstance(listener, str) else listener
            hook_paths = {each.passwords.path for each in of_hooks if each.passwords is not None}
            password_path = endpoint.settings.auth.password_file or _only(hook_paths)
            acl_path = endpoint.acl_path or _only({each.path for each in acl_hooks})
            self._policies = [endpoint.policy]
            self.url = _url_of(endpoint)
        self._has_other_passwords = not listener and bool(readers)
        self._has_other_rules = not listener and bool(acls)
        self._readers: list[Passwords] = [each for each in readers if each.path == password_path]
        self._other_readers = [each for each in readers if each.path != password_path]
        self._all_acls = acls
        self.changed_lines: list[ChangedLine] = []
        self._acls = [each for each in acls if acl_path and each.is_at(acl_path)]

    def of_each_listener(self) -> list[Accounts]:
        found = [Accounts(self._core, each) for each in self._endpoints]
        return [*found, Accounts(self._core)] if self._core.access.unbound_listeners else found

    # ---- reading

    @property
    def paths(self) -> tuple[str | None, str | None]:
        return self.password_path, self.acl_path

    @property
    def admits_anonymous(self) -> bool:
        return any(each.anonymous != "never" or each.asks_for_certificates for each in self._policies)

    @property
    def password_path(self) -> str | None:
        return self._readers[0].path if self._readers else None

    @property
    def acl_path(self) -> str | None:
        return self._acls[0].path if self._acls else None

    def user_names(self) -> Iterator[str]:
        """Yield the users in the order of the password file, and then those that only have rules."""
        hashes = self._readers[0].hashes if self._readers else {}
        yield from hashes
        if self._acls:
            yield from (name for name in self._acls[0].rule_set.user_names() if name not in hashes)

    def rules_of(self, subject: Subject) -> list[str]:
        found = self._acls[0].rule_set.rules_of(subject) if self._acls else ()
        return [f"{rule.access} {rule.topic_filter}" for rule in found]

    def warn_about_nested_names(self, user_names: Iterable[str]) -> Iterator[str]:
        """Yield a warning if a pattern puts any of these users inside the topics of another."""
        patterns = [each for each in self.rules_of(EVERYONE) if "%u" in each and not is_denial(each)]
        if patterns and (nested := [name for name in user_names if "/" in name]):
            yield (
                f"the pattern {quote(patterns[0])} lets {list_briefly(nested)} reach the topics of the user "
                "whose name comes before the slash; choose names without one"
            )

    async def find_exemptions(self, user_names: Collection[str | None]) -> list[Exemptions]:
        """Return the denials for everybody that these users pass."""
        if not self._acls:
            return []
        return await asyncio.to_thread(find_exemptions, self._acls[0].rule_set, user_names)

    async def check_denials_hold(self, patterns: Sequence[str]) -> list[Exemptions]:
        """Return who passes the denials among these normalized patterns, which are about to be written.

        Raise ConfigError if a wider grant would pass one that the file does not have yet.
        """
        denials = [
            Rule(0, True, None, "deny", each.removeprefix("deny ")) for each in filter(is_denial, patterns)
        ]
        if not denials:
            return []
        path = self.require_acl_file()
        _check_exists(path)
        rule_set = await asyncio.to_thread(RuleReader(path).read)  # the change applies other edits of it too
        user_names: Iterable[str | None] = chain(
            [None] if self.admits_anonymous else [], rule_set.user_names()
        )
        found = await asyncio.to_thread(find_exemptions, rule_set, user_names, denials)
        present = {rule.topic_filter for rule in rule_set.rules_of(EVERYONE) if rule.access == "deny"}
        for each in found:
            if each.accidental and each.denial.topic_filter not in present:
                raise ConfigError(each.describe_accidental("would not stop") + UNCHANGED)
        return found

    def hash_of(self, user_name: str) -> str | None:
        return self._readers[0].hashes.get(user_name) if self._readers else None

    def other_password_files(self, user_name: str) -> list[str]:
        """Return the files of other listeners that have a user of this name."""
        return sorted({each.path for each in self._other_readers if user_name in each.hashes})

    def other_login_methods(self, user_name: str, *, anywhere: bool = False) -> list[str]:
        """Return the ways to get this name without a password file, on this listener or *anywhere*."""
        hooks = self._core.hooks
        of_hooks = [each for each in hooks.all if isinstance(each, Authenticator)]
        methods = set()
        for policy in self._all_policies if anywhere else self._policies:
            verifiers = [
                each for each in (policy.authenticator, *of_hooks) if isinstance(each, Authenticator)
            ]
            found = {
                "a certificate": policy.name_source != "connect",
                "a pre-shared key": policy.has_psk_logins and user_name in policy.revoked.current_keys,
                "a token": any(each.settings.jwt.enabled for each in verifiers),
                "the HTTP callback": any(each.settings.http.url for each in verifiers),
                "the database": any(each.settings.sql.url for each in verifiers),
                "a login hook": hooks.on_auth.is_handled or (hooks.on_connect.is_handled and not verifiers),
                "an unverified name": not (self._core.access.verifies_names or hooks.verifies_users),
                "a cable login": self._core.access.protects_cable,
            }
            methods |= {method for method, is_possible in found.items() if is_possible}
        return sorted(methods)

    def authenticators(self) -> list[Authenticator]:
        candidates = (*(each.authenticator for each in self._policies), *self._core.hooks.all)
        return [each for each in candidates if isinstance(each, Authenticator)]

    def loaded_files(self) -> LoadedFiles:
        """Return the files of all listeners."""
        hashes = {each.path: each.hashes for each in (*self._readers, *self._other_readers)}
        return LoadedFiles(hashes, {each.path: each.rule_set for each in self._all_acls})

    def versions(self) -> list[object]:
        """Return objects that are replaced whenever a changed file is read."""
        return [*(each.hashes for each in self._readers), *(each.rule_set for each in self._acls)]

    def fingerprints(self) -> dict[str, str]:
        """Return a digest of the users and one of the rules, whatever their order. Call it in a thread."""
        users = self._readers[0].hashes.items() if self._readers else ()
        rules = (rule[1:] for rule in self._acls[0].rule_set.iterate()) if self._acls else ()
        return {"passwords": _digest(users), "rules": _digest(rules)}

    # ---- changing

    async def write_password(
        self, user_name: str, encoded_hash: str | None, is_new: bool | None = None
    ) -> None:
        """Set or remove a user's hash, and apply the file. See `set_user`."""
        path = self.require_password_file()
        loaded = self.hash_of(user_name)  # a node that shares the file may have changed it already

        def change(lines: Lines) -> list[ChangedLine]:
            previous = set_user(lines, path, user_name, encoded_hash, is_new)
            hashes = [each for each in (loaded, previous, encoded_hash) if each]
            return [ChangedLine(user_name, "", encoded_hash, hashes)] if hashes else []

        await self._edit(path, change)
        if self._acls and not is_new:  # a user who was added in an editor must not come without its rules
            with contextlib.suppress(ConfigError):
                await self._read_rules("")
        await self._read_passwords(SAVED)

    async def write_rules(
        self, subject: Subject, rules: Sequence[str], old: Sequence[str] | None
    ) -> list[str]:
        """Apply a `RuleEdit`, and return the rules that it has removed."""
        changed = await self.edit_rules({subject: RuleEdit(rules, None if old is None else set(old))})
        await self._read_rules(SAVED)
        return [each.rule for each in changed if each.value is None]

    async def edit_rules(self, edits: Mapping[Subject, RuleEdit]) -> list[ChangedLine]:
        """Change the ACL file, without applying it."""
        path = self.require_acl_file()

        def change(lines: Lines) -> list[ChangedLine]:
            changed: list[ChangedLine] = []
            for subject, removed in edit_rules(lines, path, edits).items():
                changed += (ChangedLine(subject, rule, rule) for rule in edits[subject].rules)
                changed += (ChangedLine(subject, rule, None) for rule in removed)
            return changed

        return await self._edit(path, change)

    async def edit_passwords(self, new: Mapping[str, str], replaced: Mapping[str, str]) -> None:
        """Add users and replace the hashes of others, without applying the file. Raise AlreadyExists."""
        path = self.require_password_file()
        hashes = {**new, **replaced}

        def change(lines: Lines) -> list[ChangedLine]:
            old = edit_users(lines, hashes)
            if taken := [name for name, encoded in new.items() if old.get(name, encoded) != encoded]:
                raise AlreadyExists(f"{path} has the users {list_briefly(taken)} already")
            return [ChangedLine(name, "", each, [old.get(name, each), each]) for name, each in hashes.items()]

        await self._edit(path, change)

    async def read_again(self, outcome: str = "") -> None:
        """Apply what other programs have written to the files. Raise ConfigError, ending in *outcome*."""
        for path in filter(None, (self.acl_path, self.password_path)):
            _check_exists(path)
        if self._acls:  # first, so that a new user never lacks its `deny` rules
            await self._read_rules(outcome)
        if self._readers:
            await self._read_passwords(outcome)

    def require_password_file(self) -> str:
        return self._require(self.password_path, self._has_other_passwords, NO_PASSWORD_FILE)

    def require_acl_file(self) -> str:
        return self._require(self.acl_path, self._has_other_rules, NO_ACL_FILE)

    def _require(self, path: str | None, is_ambiguous: bool, advice: str) -> str:
        if path is not None:
            return path
        if is_ambiguous:
            addresses = ", ".join(map(_url_of, self._endpoints))
            raise BrokerError(f"the listeners have different files; {NAME_A_LISTENER}: {addresses}")
        raise BrokerError(advice.format(f"the listener {self.url}" if self.url else "this broker"))

    async def _edit(self, path: str, change: Callable[[Lines], list[ChangedLine]]) -> list[ChangedLine]:
        changed: list[ChangedLine] = []

        def attempt(lines: Lines) -> None:
            changed[:] = change(lines)
            if changed:
                check_not_replaced(path)

        _check_exists(path)
        try:
            await asyncio.to_thread(edit_lines, path, attempt)
        except OSError as error:
            raise _write_error(path, error) from None
        self.changed_lines += changed
        return changed

    async def _read_passwords(self, outcome: str) -> None:
        await self._read(self._readers, [], outcome)
        forget_permissions(self._core)  # a token loses the grants of a name that has got a password
        await apply_user_changes(self._core)

    async def _read_rules(self, outcome: str) -> None:
        await self._read([], self._acls, outcome)
        forget_permissions(self._core)
        await self._core.slicer.add(self._core.access.end_invalid_logins())  # these keep their messages
        await self._core.slicer.add(recheck_sessions(self._core))

    async def _read(self, passwords: Sequence[Passwords], acls: Sequence[AclFile], outcome: str) -> None:
        try:
            apply = await asyncio.to_thread(prepare_all, [*passwords, *acls])
            check_pattern_denials(self._core, self._core.config, acls)
        except ConfigError as error:
            raise ConfigError(f"{error}; repair that line and reload{outcome}") from None
        apply()


def _find_endpoint(endpoints: Sequence[Endpoint], address: str) -> Endpoint:
    """Accept the short forms that the settings accept. Raise NotFound."""
    spellings = {address}
    with contextlib.suppress(ConfigError):
        spellings.add(str(parse_address(address)))
    for each in endpoints:
        if spellings & {each.url, each.settings.address}:
            return each
    addresses = ", ".join(map(_url_of, endpoints))
    raise NotFound(f"there is no listener {quote(address)}; choose from {addresses}")


def _url_of(endpoint: Endpoint) -> str:
    return endpoint.url or endpoint.settings.address


def check_writable(path: str) -> None:
    """Raise BrokerError if a change to this file would fail, before another one is changed for it."""
    _check_exists(path)
    check_not_replaced(path)
    try:
        os.close(os.open(path, os.O_RDWR))
    except OSError as error:
        raise _write_error(path, error) from None


def _check_exists(path: str) -> None:
    if not os.path.exists(path):  # a new file would have only one change, and lock all other users out
        raise ConfigError(f"{path} is missing; put it back, or create an empty one")


def _write_error(path: str, error: OSError) -> BrokerError:
    advice = ""
    if error.errno in (errno.EACCES, errno.EPERM, errno.EROFS):
        advice = "; let the broker's user write it, or lock a user out with `pybroker ctl ban --user NAME`"
    return BrokerError(f"the broker cannot write {path}: {error.strerror}{advice}")


def _digest(items: Iterable[object]) -> str:
    total = sum(int.from_bytes(hashlib.sha256(ascii(each).encode()).digest()) for each in in_steps(items))
    return hashlib.sha256(str(total).encode()).hexdigest()[:12]


def _only(paths: set[str]) -> str:
    return paths.pop() if len(paths) == 1 else ""


def is_denial(rule: str) -> bool:
    return rule.startswith("deny ")


def list_briefly(texts: Sequence[str]) -> str:
    """Quote the first few texts, and count the rest."""
    more = f" and {len(texts) - MAX_LISTED} more" if len(texts) > MAX_LISTED else ""
    return ", ".join(map(quote, texts[:MAX_LISTED])) + more
