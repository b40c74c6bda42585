"""Verify passwords against a password file."""

from __future__ import annotations

import hashlib
import hmac
import os
from collections.abc import Callable
from dataclasses import dataclass

from broker.auth.hashes import PasswordHash
from broker.auth.password_file import read_passwords
from broker.auth.workers import Workers
from broker.diagnostics import quote
from broker.errors import NotAuthorized
from broker.hook.login import Login


class Passwords:
    """The users of one password file. The constructor raises ConfigError."""

    def __init__(self, path: str, workers: Workers) -> None:
        self._path = path
        self._workers = workers
        self._key = os.urandom(32)
        self.hashes: dict[str, PasswordHash] = {}
        self._decoys: list[PasswordHash] = []
        # A keyed digest of each password that has matched, so that reconnecting skips the slow hash.
        self._verified: dict[PasswordHash, bytes] = {}
        self.prepare_reload()()

    def prepare_reload(self) -> Callable[[], None]:
        hashes = read_passwords(self._path)
        decoys = list(hashes.values())
        verified = {each: self._verified[each] for each in decoys if each in self._verified}

        def apply() -> None:
            self.hashes = hashes
            self._decoys = decoys
            self._verified = verified

        return apply

    async def verify(self, user_name: str, password: bytes) -> Login:
        """Return the login or raise NotAuthorized."""
        stored = self.hashes.get(user_name)
        digest = self._digest(password)
        if stored is None:
            # Always do the work of the same real entry, since the entries of a file can differ in cost.
            if self._decoys:
                index = int.from_bytes(self._digest(user_name.encode())) % len(self._decoys)
                await self._workers.run(self._decoys[index].matches, password)
            raise NotAuthorized("unknown user (auth.password_file)")  # the name may be a misplaced secret
        if not hmac.compare_digest(self._verified.get(stored, b""), digest):
            if not await self._workers.run(stored.matches, password):
                raise NotAuthorized(f"wrong password for user {quote(user_name)} (auth.password_file)")
            self._verified[stored] = digest
        return PasswordLogin(user_name, passwords=self, stored=stored)

    def _digest(self, data: bytes) -> bytes:
        return hashlib.blake2s(data, key=self._key).digest()


@dataclass(slots=True, kw_only=True, repr=False)
class PasswordLogin(Login):
    passwords: Passwords
    stored: PasswordHash

    def check(self) -> None:
        current = self.passwords.hashes.get(self.user_name)
        if current != self.stored:
            change = "was removed" if current is None else "has a new password"
            raise NotAuthorized(f"user {quote(self.user_name)} {change} (auth.password_file)")
