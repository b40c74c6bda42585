"""Manages the users in a running broker's password file, and the rules in its ACL file.

The files are the only record. A change edits one of them in a worker thread, and the broker then reads that
file as a reload would, including whatever else has been written to it.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Literal

from broker.acl.file import normalize_rule, replace_rules
from broker.acl.hook import AclFile
from broker.acl.rules import EVERYONE, Subject
from broker.auth import Authenticator
from broker.auth.hashes import hash_pbkdf2
from broker.auth.password_file import check_password, check_user_name, update_user
from broker.auth.passwords import Passwords
from broker.core.reload import prepare_all
from broker.core.revocation import forget_permissions, recheck_sessions
from broker.core.state import Core
from broker.diagnostics import quote
from broker.embedding.arguments import check_text, wrong_type
from broker.errors import AlreadyExists, BrokerError, ConfigError, NotFound
from broker.listeners import Listeners
from broker.reloading import apply_user_changes
from broker.text_files import in_steps

log = logging.getLogger("broker.access")

Audience = Literal["everyone", "anonymous"]
AUDIENCES: dict[str, Subject] = {"everyone": EVERYONE, "anonymous": None}
MAX_RULES = 10_000  # in one change
NO_PASSWORD_FILE = (
    "this broker has no password file; set auth.password_file and reload, or run `pybroker init`"
)
NO_ACL_FILE = "this broker has no ACL file, so every user may use every topic; set acl.file and reload"


@dataclass(frozen=True, slots=True, kw_only=True)
class User:
    """A user at the time it was listed.

    Attributes:
        user_name: The User Name.
        has_password: Whether it is in the password file. Otherwise it only has rules.
        rules: Its own lines of the ACL file without the word `topic`, such as `read sensors/#`.
        connections: The number of its connections.
    """

    user_name: str
    has_password: bool
    rules: list[str]
    connections: int


async def hash_password(password: str | bytes) -> str:
    """Return a hash for a password file. Raise TypeError or ConfigError."""
    if not isinstance(password, str | bytes):
        raise wrong_type("password", "a string or bytes", password)
    try:
        data = password.encode(errors="surrogateescape") if isinstance(password, str) else password
    except UnicodeError:
        raise ConfigError("the password is not valid Unicode") from None
    check_password(data)
    return await asyncio.to_thread(hash_pbkdf2, data)


class Accounts:
    """The files of one listener. The caller holds the lock of reloads while it makes a change."""

    def __init__(self, core: Core, listener: str = "") -> None:
        """Without *listener*, use the top-level files, or else the only ones. Raise NotFound."""
        self._core = core
        listeners = next(each for each in core.services if isinstance(each, Listeners))
        authenticators = [*listeners.authenticators.values()]
        authenticators += [hook for hook in core.hooks.all if isinstance(hook, Authenticator)]
        readers = [each.passwords for each in authenticators if each.passwords is not None]
        acl_files = [*core.access.grants.sources.files.values()] if core.access.grants else []
        acls = [each for each in (*acl_files, *core.hooks.all) if isinstance(each, AclFile)]
        password_path = core.config.auth.password_file or _only({each.path for each in readers})
        acl_path = core.config.acl.file or _only({each.path for each in acls})
        if listener:
            endpoint = next((e for e in listeners.endpoints if listener in (e.url, e.settings.address)), None)
            if endpoint is None:
                addresses = ", ".join(each.url for each in listeners.endpoints)
                raise NotFound(f"there is no listener {quote(listener)}; choose from {addresses}")
            password_path = endpoint.settings.auth.password_file
            acl_path = endpoint.acl_path
        self._is_ambiguous = not listener and bool((readers and not password_path) or (acls and not acl_path))
        self._readers: list[Passwords] = [each for each in readers if each.path == password_path]
        self._acls = [each for each in acls if acl_path and each.is_at(acl_path)]

    # ---- reading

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

    def find_user(self, user_name: str) -> User | None:
        has_password = bool(self._readers) and user_name in self._readers[0].hashes
        rules = self.rules_of(user_name)
        if not (has_password or rules):
            return None
        connections = self._core.access.users.get(user_name, 0)
        return User(user_name=user_name, has_password=has_password, rules=rules, connections=connections)

    def rules_of(self, subject: Subject) -> list[str]:
        found = self._acls[0].rule_set.rules_of(subject) if self._acls else ()
        return [f"{rule.access} {rule.topic_filter}" for rule in found]

    def versions(self) -> list[object]:
        """Return objects that are replaced whenever a file is read again."""
        return [*(each.hashes for each in self._readers), *(each.rule_set for each in self._acls)]

    def fingerprints(self) -> dict[str, str]:
        """Return a digest of the users and one of the rules, whatever their order. Call it in a thread."""
        users = self._readers[0].hashes.items() if self._readers else ()
        rules = (rule[1:] for rule in self._acls[0].rule_set.iterate()) if self._acls else ()
        return {"passwords": _digest(users), "rules": _digest(rules)}

    # ---- changing

    async def add_user(self, user_name: str, encoded_hash: str, rules: Sequence[str]) -> None:
        """Write the rules first, so that a crash cannot leave a user with those of an earlier namesake."""
        path = self._require_passwords(user_name)
        normalized = _normalize_rules(rules)
        if normalized:
            self._require_acl()
        await self._edit_passwords(None)  # another program may have added the user
        if self._readers[0].hashes.get(user_name, encoded_hash) != encoded_hash:
            raise AlreadyExists(f"{path} has a user {quote(user_name)} already")
        if self._acls:
            await self._edit_rules(user_name, normalized)
        await self._edit_passwords(partial(update_user, path, user_name, encoded_hash, is_new=True))
        log.info("added the user %s with %s", quote(user_name), _summarize(normalized))

    async def set_password(self, user_name: str, encoded_hash: str) -> None:
        path = self._require_passwords(user_name)
        await self._edit_passwords(partial(update_user, path, user_name, encoded_hash, is_new=False))
        log.info("changed the password of the user %s", quote(user_name))

    async def delete_user(self, user_name: str) -> None:
        """Remove the password first, so that the user is cut off even if the ACL file is broken."""
        check_text("user_name", user_name)
        has_rules = bool(self.rules_of(user_name))
        if self._readers or not has_rules:
            path = self._require_passwords()
            was_known = has_rules or user_name in self._readers[0].hashes
            try:
                await self._edit_passwords(partial(update_user, path, user_name, None))
            except NotFound:
                await self._edit_passwords(None)  # it may have been removed from the file only
                if not was_known:
                    raise
        log.info("removed the user %s", quote(user_name))
        if self._acls:
            try:
                await self._edit_rules(user_name, [])
            except ConfigError as error:
                raise ConfigError(f"the user can no longer log in, but its rules remain: {error}") from None

    async def set_rules(
        self, subject: Subject, rules: Sequence[str], old: Sequence[str] | None = None
    ) -> None:
        """With *old*, replace only those rules, so that others survive which the caller has not seen."""
        if isinstance(subject, str):
            _check_rule_user(subject)
        normalized = _normalize_rules(rules)
        self._require_acl()
        await self._edit_rules(subject, normalized, None if old is None else set(_normalize_rules(old)))
        who = "every client" if subject is EVERYONE else "anonymous clients"
        if isinstance(subject, str):
            who = f"the user {quote(subject)}"
        log.info("gave %s %s", who, _summarize(self.rules_of(subject)))

    def _require_passwords(self, user_name: str | None = None) -> str:
        if user_name is not None:
            check_text("user_name", user_name)
            check_user_name(user_name)
        return self._require(self.password_path, NO_PASSWORD_FILE)

    def _require_acl(self) -> str:
        return self._require(self.acl_path, NO_ACL_FILE)

    def _require(self, path: str | None, advice: str) -> str:
        if path is None:
            raise BrokerError(
                "the listeners have different files; name one" if self._is_ambiguous else advice
            )
        return path

    async def _edit_passwords(self, edit: Callable[[], object] | None) -> None:
        await self._edit(self._readers[0].path, self._readers, edit)
        await apply_user_changes(self._core)

    async def _edit_rules(self, subject: Subject, rules: Sequence[str], old: set[str] | None = None) -> None:
        path = self._acls[0].path
        await self._edit(path, self._acls, partial(replace_rules, path, subject, rules, old))
        forget_permissions(self._core)
        await self._core.slicer.add(recheck_sessions(self._core))

    async def _edit(self, path: str, readers: Sequence[object], edit: Callable[[], object] | None) -> None:
        """Change a file, unless *edit* is None, and read it again."""
        if not os.path.exists(path):  # a new file would have only this change, and lock everybody else out
            raise ConfigError(f"{path} is missing; put it back, or create an empty one")
        try:
            if edit is not None:
                await asyncio.to_thread(edit)
        except OSError as error:
            raise BrokerError(f"the broker cannot write {path}: {error.strerror}") from None
        try:
            apply = await asyncio.to_thread(prepare_all, readers)
        except ConfigError as error:
            outcome = "nothing was changed" if edit is None else "your change is saved and will then apply"
            raise ConfigError(f"{error}; repair that line and reload: {outcome}") from None
        self._core.flush_pending()
        apply()


def _digest(items: Iterable[object]) -> str:
    total = sum(int.from_bytes(hashlib.sha256(ascii(each).encode()).digest()) for each in in_steps(items))
    return hashlib.sha256(str(total).encode()).hexdigest()[:12]


def _only(paths: set[str]) -> str:
    return paths.pop() if len(paths) == 1 else ""


def _check_rule_user(user_name: str) -> None:
    """Unlike a password file, an ACL file can hold a name with a colon, such as that of a certificate."""
    if not user_name or not user_name.isprintable() or user_name != user_name.strip():
        raise ConfigError(
            f"invalid user name {quote(user_name)}: it must not be empty, start or end with a space, "
            "or contain control characters"
        )


def _normalize_rules(rules: Sequence[str]) -> list[str]:
    if not isinstance(rules, list | tuple) or not all(isinstance(each, str) for each in rules):
        raise wrong_type("rules", 'a list of strings such as "read sensors/#"', rules)
    if len(rules) > MAX_RULES:
        raise ConfigError(f"one change may have at most {MAX_RULES} rules")
    return list(dict.fromkeys(map(normalize_rule, rules)))


def _summarize(rules: Sequence[str]) -> str:
    if not rules:
        return "no rules"
    more = f" and {len(rules) - 10} more" if len(rules) > 10 else ""
    return f"the rules {', '.join(map(quote, rules[:10]))}{more}"
