"""Compare passwords with the hashes from a database, and remember the slow comparisons."""

from __future__ import annotations

import hashlib
import os
from collections import OrderedDict

from broker.auth.hashes import DEFAULT_ITERATIONS, PasswordHash, Sha512Hash
from broker.auth.passwords import MAX_CHEAP_ITERATIONS, MAX_INLINE_ITERATIONS
from broker.auth.workers import Workers

MAX_VERDICTS = 100_000  # of each kind


class Verdicts:
    """A verdict is kept under a keyed digest of the hash and the password, so it cannot go stale."""

    def __init__(self, workers: Workers) -> None:
        self._workers = workers
        self._cheap_workers = Workers("auth-cheap", 1)
        self._key = os.urandom(32)
        # Apart, so that guesses displace no right password. The oldest come first.
        self._digests: dict[bool, OrderedDict[bytes, None]] = {True: OrderedDict(), False: OrderedDict()}
        self._decoy: PasswordHash = Sha512Hash(DEFAULT_ITERATIONS, b"", b"")  # then the latest real hash

    def stop(self) -> None:
        self._cheap_workers.stop()

    async def matches(
        self, user_name: str, stored: bytes, hashed: PasswordHash | None, password: bytes
    ) -> bool:
        """*stored* identifies the hash. Without a hash, take as long as for a wrong password."""
        checked = self._decoy = hashed or self._decoy
        if checked.cost <= MAX_INLINE_ITERATIONS:
            return checked.matches(password) and hashed is not None
        digest = hashlib.blake2s(repr((user_name, stored, password)).encode(), key=self._key).digest()

        def recall() -> bool | None:
            return next((verdict for verdict, digests in self._digests.items() if digest in digests), None)

        def compute() -> bool:
            """Keep the result here, so that it serves the next attempt of a client that has given up."""
            verdict = recall()
            if verdict is None:
                verdict = checked.matches(password) and hashed is not None
                digests = self._digests[verdict]
                digests[digest] = None
                if len(digests) > MAX_VERDICTS:
                    digests.popitem(last=False)
            return verdict

        workers = self._cheap_workers if checked.cost <= MAX_CHEAP_ITERATIONS else self._workers
        known = recall()
        return await workers.run(compute) if known is None else known
