"""Verify passwords against a password file."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Callable
from dataclasses import dataclass

from broker.auth.hashes import cost_of, parse_hash
from broker.auth.password_file import parse_hashes
from broker.auth.verdicts import MAX_CHEAP_ITERATIONS, Verdicts
from broker.auth.workers import Workers
from broker.errors import NotAuthorized
from broker.hook.login import Login
from broker.runtime.diagnostics import quote
from broker.runtime.text_files import read_changed_lines


class Passwords:
    """The users of one password file. The constructor raises ConfigError."""

    source = "auth.password_file"  # the setting that errors name

    def __init__(self, path: str, workers: Workers) -> None:
        self.path = path
        self._verdicts = Verdicts(workers)
        self._key = os.urandom(32)
        self.hashes: dict[str, str] = {}  # as text, which the garbage collector need not visit
        self._decoys: list[str] = []
        self._file_digest = b""
        self.prepare_reload()()

    def prepare_reload(self) -> Callable[[], None]:
        lines, digest = read_changed_lines(self.path, self._file_digest)
        if lines is None:
            return lambda: None
        apply_hashes = self.prepare_hashes(parse_hashes(lines, self.path, self.hashes))

        def apply() -> None:
            self._file_digest = digest
            apply_hashes()

        return apply

    def prepare_hashes(self, hashes: dict[str, str]) -> Callable[[], None]:
        """Return a function that replaces the users with these."""
        decoys = list(hashes.values())

        def apply() -> None:
            self.hashes = hashes
            self._decoys = decoys
            self._verdicts.user_count = len(hashes)

        return apply

    def stop(self) -> None:
        self._verdicts.stop()

    def is_cheap(self, user_name: str) -> bool:
        """Return True if a login with this name needs no slow hash."""
        stored = self.hashes.get(user_name) or self._decoy_for(user_name)
        return stored is None or cost_of(stored) <= MAX_CHEAP_ITERATIONS

    def _decoy_for(self, user_name: str) -> str | None:
        """An unknown name always does the work of the same real entry, since entries can differ in cost."""
        if not self._decoys:
            return None
        digest = hashlib.blake2s(user_name.encode(), key=self._key).digest()
        return self._decoys[int.from_bytes(digest) % len(self._decoys)]

    async def verify(self, user_name: str, password: bytes) -> Login:
        """Return the login or raise NotAuthorized."""
        stored = self.hashes.get(user_name, "")
        checked = stored or self._decoy_for(user_name)
        matches = checked is not None and await self._verdicts.matches(
            user_name, stored, password, cost_of(checked), lambda given: parse_hash(checked).matches(given)
        )
        if not stored:
            raise NotAuthorized(f"unknown user ({self.source})")  # the name may be a misplaced secret
        if not matches:
            raise NotAuthorized(f"wrong password for user {quote(user_name)} ({self.source})")
        return PasswordLogin(user_name, passwords=self, stored=stored)


@dataclass(slots=True, kw_only=True, repr=False)
class PasswordLogin(Login):
    passwords: Passwords
    stored: str

    def transfer(self, passwords: Passwords | None) -> bool:
        """Let another reader of the file watch this login. Return False if it has another password."""
        if passwords is None or passwords.hashes.get(self.user_name) != self.stored:
            return False
        self.passwords = passwords
        return True

    def check(self) -> None:
        current = self.passwords.hashes.get(self.user_name)
        if current != self.stored:
            change = "was removed" if current is None else "has a new password"
            raise NotAuthorized(f"user {quote(self.user_name)} {change} ({self.passwords.source})")
