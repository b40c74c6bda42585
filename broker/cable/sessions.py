"""Sessions that a client can restore by sid. They are kept as notes; see docs/development/store-tables.md."""

from __future__ import annotations

import json
import logging
from collections import OrderedDict
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol

from broker.cable.signing import signature
from broker.core.state import Core
from broker.runtime.diagnostics import LogLimiter
from broker.runtime.extension import replaceable
from broker.store.notes import ScopedNotes
from broker.web.json_text import dump

NOTES_OWNER = "$cable"
SESSION_OVERHEAD_BYTES = 800
BUDGET_DIVISOR = 8  # ended sessions may take an eighth of the memory budget


@dataclass(kw_only=True)
class Session:
    identity: str
    user_name: str | None
    lineage: str  # shared by a session and all that were restored from it
    local: bool
    needs_on_connect: bool  # the broker's own login admitted it; only nodes of 0.16.0 or earlier read this
    state: dict[str, Any]
    subscriptions: dict[str, tuple[list[str], dict[str, Any]]]  # streams and state by identifier
    ended_at: float | None = None  # store time
    acl: Any = None  # the claim of the token that admitted the client, for those nodes too


class Owner(NamedTuple):
    """The values by which sessions are revoked."""

    identity: str
    user_name: str | None
    lineage: str


class Revocation(NamedTuple):
    """Selects the connections and sessions whose Owner has this value in this field."""

    field: str
    value: str

    def matches(self, owner: Owner) -> bool:
        return bool(getattr(owner, self.field) == self.value)


class EndedSession(NamedTuple):
    deadline: float
    size: int
    owner: Owner


class OpenSession(Protocol):
    lineage: str

    def snapshot(self) -> Session: ...
    def disconnect(self, reason: str, reconnect: bool) -> None: ...


class Sessions:
    """Losing a session loses no message: its client authenticates and subscribes again with its offsets."""

    def __init__(self, core: Core, log: LogLimiter, notes: ScopedNotes | None = None) -> None:
        settings = core.config.cable
        self._core = core
        self._log = log
        self._ttl = settings.sessions_ttl
        self._notes = notes or ScopedNotes(core.notes, NOTES_OWNER)
        # Keys depend on these settings, so changing one invalidates the sessions that it had admitted.
        secrets = [settings.secret, settings.streams_secret, settings.jwt_secret]
        rules = [settings.rpc_url, settings.public_streams, settings.channel_streams]
        self._salt = dump(
            [
                secrets,
                rules,
                core.config.protocol.anonymous,
                core.hooks.on_connect.is_handled,
                core.access.has_login_rules,
                *(["anonymous"] if settings.anonymous else []),
            ]
        )
        self._open: dict[str, OpenSession] = {}  # by sid
        self._unsaved: set[str] = set()
        self._ended: OrderedDict[str, EndedSession] = OrderedDict()  # by key, oldest first
        self._ended_bytes = 0
        self._lineages: dict[str, set[str]] = {}  # the sids of open sessions and the keys of ended ones

    def __len__(self) -> int:
        return len(self._open) + len(self._ended)

    def _key(self, sid: str) -> str:
        return signature(self._salt, sid)

    def load(self) -> None:
        """Read the stored sessions. Those that were open at a crash count as ended now."""
        self._ended.clear()
        self._lineages.clear()
        self._ended_bytes = 0
        now = self._core.store_time.now()
        found = []
        for key, value in self._notes.items():
            try:
                session = Session(**json.loads(value))
                found.append((min(session.ended_at or now, now), key, session))
            except (ValueError, TypeError) as error:
                self._log.log(
                    logging.WARNING, "session", "", "deleted an unreadable cable session: %s", error
                )
                self._notes.delete(key)
        for ended_at, key, session in sorted(found):
            self._keep(key, session, ended_at)

    @replaceable
    async def find(self, sid: str) -> Session | None:
        """Return a copy of the session. The broker may not have noticed yet that its connection is dead."""
        self._expire(self._core.clock())
        source = self._open.get(sid)
        value = self._notes.get(self._key(sid)) if source is None else self._encode(source.snapshot())
        return Session(**json.loads(value)) if value else None

    @replaceable
    def is_valid(self, sid: str, session: Session) -> bool:
        """Return False if a session has expired or been revoked since `find` returned it."""
        return sid in self._open or self._key(sid) in self._ended

    def open(self, sid: str, source: OpenSession) -> None:
        if self._ttl:
            self._open[sid] = source
            self._lineages.setdefault(source.lineage, set()).add(sid)
            self.save(sid)

    def save(self, sid: str, *, defer: bool = False) -> None:
        """Write an open session to the store, now or at the next sweep."""
        if sid not in self._open or not self._notes.durable:
            return
        if defer:
            self._unsaved.add(sid)
        else:
            self._write(self._key(sid), self._open[sid].snapshot())

    def close(self, sid: str) -> None:
        if source := self._open.pop(sid, None):
            self._lineages[source.lineage].remove(sid)
            self._keep(self._key(sid), source.snapshot(), self._core.store_time.now())

    def revoke(self, revocation: Revocation) -> None:
        """Delete the matching sessions whose connections have ended."""
        for key in [key for key, ended in self._ended.items() if revocation.matches(ended.owner)]:
            self._delete(key)

    @replaceable
    def revoke_lineage(self, lineage: str) -> None:
        """Close and delete all sessions that stem from one authentication."""
        for sid in tuple(self._lineages.get(lineage, ())):
            if source := self._open.get(sid):
                source.disconnect("remote", True)
        for key in tuple(self._lineages.get(lineage, ())):
            self._delete(key)

    def sweep(self, now: float) -> None:
        while self._unsaved:
            self.save(self._unsaved.pop())
        self._expire(now)

    def _keep(self, key: str, session: Session, ended_at: float) -> None:
        now = self._core.clock()
        session.ended_at = ended_at
        size = self._write(key, session) + SESSION_OVERHEAD_BYTES
        deadline = now + ended_at + self._ttl - self._core.store_time.now()
        owner = Owner(session.identity, session.user_name, session.lineage)
        self._ended[key] = EndedSession(deadline, size, owner)
        self._ended_bytes += size
        self._lineages.setdefault(session.lineage, set()).add(key)
        self._expire(now)

    def _write(self, key: str, session: Session) -> int:
        value = self._encode(session)
        if not value:
            self._notes.delete(key)
        elif value != self._notes.get(key):
            self._notes.put(key, value)
        return len(value)

    def _encode(self, session: Session) -> bytes:
        try:
            return dump(vars(session)).encode()
        except (TypeError, ValueError, RecursionError) as error:
            template = "a cable session cannot be restored, because the controller's state is not JSON: %s"
            self._log.log(logging.ERROR, "state", "", template, error)
            return b""

    def _expire(self, now: float) -> None:
        capacity = self._core.config.capacity
        while self._ended:
            key, oldest = next(iter(self._ended.items()))
            fits = self._ended_bytes <= capacity.maximum_bytes // BUDGET_DIVISOR
            if oldest.deadline > now and fits and len(self) <= capacity.maximum_sessions:
                return
            self._delete(key)

    def _delete(self, key: str) -> None:
        ended = self._ended.pop(key)
        self._ended_bytes -= ended.size
        relatives = self._lineages[ended.owner.lineage]
        relatives.remove(key)
        if not relatives:
            del self._lineages[ended.owner.lineage]
        self._notes.delete(key)
