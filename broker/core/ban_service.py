"""Stores the bans, and ends those that expire."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from math import inf

from broker.core.bans import MAX_BANS, MAX_TEXT_CHARACTERS, NOUNS, Ban, BanKind, ban_key, encode_ban, overlaps
from broker.core.service import Service
from broker.core.slices import Step
from broker.core.state import Core
from broker.errors import ConfigError, NotFound, QuotaExceeded
from broker.runtime.diagnostics import quote
from broker.runtime.extension import replaceable
from broker.transport.base import host_of

log = logging.getLogger("broker.access")

MAX_COVERING = 10
NOTE_PREFIX = "$ban/"
REMOVAL_PREFIX = "$removal/"  # of the notes of operations/users/removals.py
REMOVAL_KIND = "removal"  # of the same records in a cluster
REMOVAL_REASON = "the user was removed"
NOT_STORED = "the broker has no store file, so a restart ends this ban; set store.path to keep bans"


class BanService(Service):
    """Keeps each ban as a note in the store."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self.table = core.access.bans

    @property
    def is_stored(self) -> bool:
        """True if bans outlast a restart."""
        return self._core.journal.has_store or self._core.cluster is not None

    async def load(self) -> None:
        for key, stored in self._core.notes.items_with_prefix(NOTE_PREFIX):
            self.table.apply(key.removeprefix(NOTE_PREFIX), stored)

    async def add(self, kind: BanKind, value: str, seconds: float | None, reason: str) -> Ban:
        """Add or replace a ban, and disconnect the clients to which it applies. Raise BrokerError."""
        key = ban_key(kind, value)
        if seconds is not None and not 0 < seconds < inf:
            raise ConfigError(f"the duration of a ban must be more than 0 seconds, got {seconds}")
        if len(reason) > MAX_TEXT_CHARACTERS:
            raise ConfigError(f"the reason has at most {MAX_TEXT_CHARACTERS} characters")
        if not self.is_stored:
            log.warning("%s: %s", quote(value), NOT_STORED)
        earlier = self.table.describe(key)
        if earlier is not None and earlier.reason.endswith(REMOVAL_REASON):  # its end would readmit the user
            return await self._put(kind, key, None, _with_removal(reason))
        return await self._put(kind, key, seconds, reason)

    async def _put(self, kind: BanKind, key: str, seconds: float | None, reason: str) -> Ban:
        if key not in self.table.entries and len(self.table.entries) >= MAX_BANS:
            raise QuotaExceeded(f"there are {MAX_BANS} bans already; replace addresses with their networks")
        value = key.partition("/")[2]
        log.info("banned the %s %s%s", NOUNS[kind], quote(value), f" for {seconds:.0f} s" if seconds else "")
        try:
            await self.save(key, encode_ban(reason, self._core.store_time.now() + (seconds or inf)))
        finally:  # a ban that cannot be stored is in force nevertheless
            await self._core.slicer.add(self._core.access.end_invalid_logins())
        return Ban(
            kind=kind, value=value, reason=reason, expires_in=None if seconds is None else round(seconds)
        )

    async def remove(self, kind: BanKind, value: str) -> None:
        """Lift a ban. Raise NotFound, or another BrokerError if the store cannot be written."""
        key = ban_key(kind, value)
        if self.table.describe(key) is None:
            raise NotFound(f"there is no ban of the {NOUNS[kind]} {quote(value)}")
        log.info("lifted the ban of the %s %s", NOUNS[kind], quote(value))
        await self.save(key, b"")

    async def find_covering(self, kind: BanKind, value: str) -> list[Ban]:
        """Return bans that overlap a network, or that apply to the last connections of the subject."""
        value = ban_key(kind, value).partition("/")[2]
        found: dict[str, Ban] = {}

        def collect() -> Iterator[None]:
            for ban in self._covering(kind, value):
                if ban is not None:
                    found[f"{ban.kind}/{ban.value}"] = ban
                if len(found) == MAX_COVERING:
                    return
                yield

        await self._core.slicer.add(collect())
        return list(found.values())

    def _covering(self, kind: BanKind, value: str) -> Iterator[Ban | None]:
        for key in list(self.table.entries) if kind == "address" else ():
            is_related = key.startswith("address/") and overlaps(value, key.partition("/")[2])
            yield self.table.describe(key) if is_related else None
        history = self._core.access.devices.history
        for client_id in list(history.client_ids()) if self.table.entries else ():
            if departure := history.last_departure(client_id):
                visit = departure.visit
                if kind == "address":
                    is_related = overlaps(value, host_of(visit.address))
                else:
                    is_related = value == (client_id if kind == "client_id" else visit.user_name)
                yield self.table.find(visit.address, visit.user_name, client_id) if is_related else None

    def removal_ban(self, user_name: str) -> tuple[str, bytes]:
        """Return the key and the stored form of a removed user's ban. An earlier ban keeps its reason."""
        earlier = self.table.of_user(user_name)
        reason = _with_removal(earlier.reason) if earlier else REMOVAL_REASON
        return ban_key("user_name", user_name), encode_ban(reason, inf)

    def is_removed(self, user_name: str) -> bool:
        reason, expires_at = self.table.entries.get(f"user_name/{user_name}", ("", 0))
        return expires_at == inf and reason.endswith(REMOVAL_REASON)

    def removed_users(self) -> Iterator[str]:
        return filter(self.is_removed, (key.partition("/")[2] for key in self.table.entries))

    @replaceable
    async def save(self, key: str, stored: bytes) -> None:
        """Apply a change to the table, and wait until it is stored. An empty value removes the ban."""
        journal = self._core.journal
        journal.check_open()
        changes = journal.change_count
        self.table.apply(key, stored)
        if stored:
            self._core.notes.put(NOTE_PREFIX + key, stored)
        else:
            self._core.notes.delete(NOTE_PREFIX + key)
        await journal.wait_committed(journal.require_commit(changes), None)

    @replaceable
    def discard(self, key: str) -> Step:
        """Delete a ban that has expired."""
        self.table.apply(key, b"")
        self._core.notes.delete(NOTE_PREFIX + key)
        return None

    def sweep(self, now: float) -> Iterator[Step]:
        table = self.table
        if not table.entries or table.next_expiry > self._core.store_time.now():
            return
        yield None  # the first step must not be a coroutine that relies on its check
        table.next_expiry = inf
        for key in list(table.entries):
            if key in table.entries and table.describe(key) is None:
                yield self.discard(key)
            elif key in table.entries:
                table.next_expiry = min(table.next_expiry, table.entries[key][1])
                yield None


def _with_removal(reason: str) -> str:
    """Return the reason of an operator's ban of a user who has also been removed."""
    return reason if reason.endswith(REMOVAL_REASON) else f"{reason or 'banned'}; {REMOVAL_REASON}"
