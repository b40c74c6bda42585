"""Verify passwords against a password file."""

from __future__ import annotations

import hashlib
import hmac
import os
from collections.abc import Callable
from dataclasses import dataclass

from broker.auth.hashes import cost_of, parse_hash
from broker.auth.password_file import parse_hashes
from broker.auth.workers import Workers
from broker.errors import NotAuthorized
from broker.hook.login import Login
from broker.runtime.diagnostics import quote
from broker.runtime.text_files import in_steps, read_changed_lines

MAX_REFUSED_DIGESTS = 100_000
MAX_CHEAP_ITERATIONS = 1000  # such hashes have a thread of their own
MAX_INLINE_ITERATIONS = 10  # these take less time than passing them to a thread


class Passwords:
    """The users of one password file. The constructor raises ConfigError."""

    source = "auth.password_file"  # the setting that errors name

    def __init__(self, path: str, workers: Workers) -> None:
        self.path = path
        self._workers = workers
        self._cheap_workers = Workers("auth-cheap", 1)
        self._key = os.urandom(32)
        self.hashes: dict[str, str] = {}  # as text, which the garbage collector need not visit
        self._decoys: list[str] = []
        # A keyed digest of each password that has matched, so that reconnecting skips the slow hash.
        self._verified: dict[str, bytes] = {}
        self._refused: set[bytes] = set()  # likewise for wrong ones, which outdated devices keep sending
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
        verified = {each: self._verified[each] for each in in_steps(decoys) if each in self._verified}

        def apply() -> None:
            self.hashes = hashes
            self._decoys = decoys
            self._verified = verified
            self._refused = set()

        return apply

    def stop(self) -> None:
        self._cheap_workers.stop()

    def is_cheap(self, user_name: str) -> bool:
        """Return True if a login with this name needs no slow hash."""
        stored = self.hashes.get(user_name) or self._decoy_for(user_name)
        return stored is None or cost_of(stored) <= MAX_CHEAP_ITERATIONS

    def _decoy_for(self, user_name: str) -> str | None:
        """An unknown name always does the work of the same real entry, since entries can differ in cost."""
        if not self._decoys:
            return None
        return self._decoys[int.from_bytes(self._digest(user_name.encode())) % len(self._decoys)]

    async def verify(self, user_name: str, password: bytes) -> Login:
        """Return the login or raise NotAuthorized."""
        stored = self.hashes.get(user_name)
        if stored is None:
            if decoy := self._decoy_for(user_name):
                await self._matches(user_name, decoy, password)
            raise NotAuthorized(f"unknown user ({self.source})")  # the name may be a misplaced secret
        if not await self._matches(user_name, stored, password):
            raise NotAuthorized(f"wrong password for user {quote(user_name)} ({self.source})")
        return PasswordLogin(user_name, passwords=self, stored=stored)

    async def _matches(self, user_name: str, stored: str, password: bytes) -> bool:
        cost = cost_of(stored)
        if cost <= MAX_INLINE_ITERATIONS:
            return parse_hash(stored).matches(password)
        workers = self._cheap_workers if cost <= MAX_CHEAP_ITERATIONS else self._workers
        digest = self._digest(self._digest(user_name.encode()) + password)
        verified = self._verified
        refused = self._refused

        def recall() -> bool | None:
            if hmac.compare_digest(verified.get(stored, b""), digest):
                return True
            return False if digest in refused else None

        def compute() -> bool:
            """Keep the result here, so that it serves the next attempt of a client that has given up."""
            matches = recall()
            if matches is None:
                matches = parse_hash(stored).matches(password) and user_name in hashes
            if matches:
                verified[stored] = digest
            else:
                if len(refused) >= MAX_REFUSED_DIGESTS:
                    refused.clear()
                refused.add(digest)
            return matches

        hashes = self.hashes
        known = recall()
        return await workers.run(compute) if known is None else known

    def _digest(self, data: bytes) -> bytes:
        return hashlib.blake2s(data, key=self._key).digest()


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
