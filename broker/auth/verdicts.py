"""Compare passwords with the hashes from any source of users, and remember the slow comparisons."""

from __future__ import annotations

import hashlib
import os
from collections import OrderedDict
from collections.abc import Callable

from broker.auth.workers import Workers

MAX_VERDICTS = 100_000  # of each kind
MAX_CHEAP_ITERATIONS = 1000  # such hashes have a thread of their own
MAX_INLINE_ITERATIONS = 10  # these take less time than passing them to a thread


class Verdicts:
    """A verdict is kept under a keyed digest of the hash and the password, so it cannot go stale.

    Attributes:
        user_count: Makes room for this many further right passwords.
    """

    def __init__(self, workers: Workers) -> None:
        self._workers = workers
        self._cheap_workers = Workers("auth-cheap", 1)
        self._key = os.urandom(32)
        # Apart, so that guesses displace no right password. The oldest come first.
        self._digests: dict[bool, OrderedDict[bytes, None]] = {True: OrderedDict(), False: OrderedDict()}
        self.user_count = 0

    def stop(self) -> None:
        self._cheap_workers.stop()

    async def matches(
        self, user_name: str, stored: str | bytes, password: bytes, cost: int, check: Callable[[bytes], bool]
    ) -> bool:
        """Return the result of *check*, which takes *cost* iterations.

        *stored* identifies the user's hash. If it is empty, *check* is a decoy that only takes the time.
        """

        def compare() -> bool:
            return check(password) and bool(stored)

        if cost <= MAX_INLINE_ITERATIONS:
            return compare()
        digest = hashlib.blake2s(repr((user_name, stored, password)).encode(), key=self._key).digest()

        def recall() -> bool | None:
            if digest in self._digests[True]:
                return True
            return False if digest in self._digests[False] else None

        def compute() -> bool:
            """Keep the result here, so that it serves the next attempt of a client that has given up."""
            verdict = recall()
            if verdict is None:
                verdict = compare()
                digests = self._digests[verdict]
                digests[digest] = None
                if len(digests) > MAX_VERDICTS + (self.user_count if verdict else 0):
                    digests.popitem(last=False)
            return verdict

        workers = self._cheap_workers if cost <= MAX_CHEAP_ITERATIONS else self._workers
        known = recall()
        return await workers.run(compute) if known is None else known
