"""Keeps removed users banned when the store or the password file is lost, or replaced with an older copy.

Each removal and readmission is a `Decision`, which both the files and the store keep. Where they differ, the
later decision is copied to the other, and the ban follows it. In a cluster, NATS takes the place of the
store, so the same rule updates a node that was away. A broker without a password file uses its ACL files.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
from collections.abc import Collection
from functools import partial

from broker.auth.removal_comments import Decision, read_decisions, write_decisions
from broker.core.ban_service import REMOVAL_KIND, REMOVAL_PREFIX, BanService
from broker.core.bans import ban_key
from broker.errors import BrokerError
from broker.mqtt.state import MqttState
from broker.operations.disconnection import Disconnector
from broker.operations.users.accounts import Accounts, check_writable, list_briefly
from broker.runtime.diagnostics import quote
from broker.runtime.text_files import edit_lines, read_lines

log = logging.getLogger("broker.access")

CHECK_SECONDS = 5
WRITES_AT_ONCE = 200
UNDATED_REMOVAL = Decision(0, is_removed=True)  # releases up to 0.5.0 stored only the ban
UNDECIDED = Decision(-1, is_removed=False)

Decisions = dict[str, Decision]  # by user name


class Removals:
    """The caller holds the lock of reloads."""

    def __init__(self, core: MqttState) -> None:
        self._core = core
        self._bans = next(each for each in core.services if isinstance(each, BanService))
        self._files: dict[str, Decisions] = {}  # by path
        self._seen: dict[str, bytes] | None = None  # the store's records; None if it has refused a change
        self._check_at = 0.0
        self.failures: list[str] = []

    async def remove(self, user_name: str) -> list[str]:
        """Ban a user for good, and return warnings. Raise ConfigError for an invalid name."""
        ban_key("user_name", user_name)
        await self._decide(await self._read(), user_name, is_removed=True)
        if any(each.get(user_name, UNDECIDED).is_removed for each in self._files.values()):
            return self.failures
        if not self._is_store_open:
            risk = "it can still log in; ban it after the start"
        elif self._bans.is_stored and self._seen is not None:
            risk = "a lost or restored store admits it again"
        else:
            risk = "a restart admits it again (store.path)"
        return [*self.failures, f"no file records the removal of {quote(user_name)}, so {risk}"]

    async def readmit(self, user_name: str) -> bool:
        """Lift the ban of a removed user. Return False if the user was not removed."""
        is_banned = self._bans.is_removed(user_name)
        if self._is_store_open and not is_banned:
            return False
        latest = await self._read()
        if not (is_banned or latest.get(user_name, UNDECIDED).is_removed):
            return False
        await self._decide(latest, user_name, is_removed=False)
        if self._is_store_open and self._bans.is_removed(user_name):
            if self._seen is None or _decode(self._records()).get(user_name, UNDATED_REMOVAL).is_removed:
                raise BrokerError(f"{quote(user_name)} stays banned until the change can be stored")
            # Another node has stored the same decision first, and has yet to lift the ban.
            await self._bans.save(ban_key("user_name", user_name), b"")
        log.info("lifted the ban of the user %s", quote(user_name))
        return True

    async def synchronize(self) -> list[str]:
        """Give the files and the store the decisions that they lack. Log and return warnings."""
        earlier_failures = self.failures
        latest = await self._read()
        changed = [name for name, each in latest.items() if each.is_removed != self._bans.is_removed(name)]
        await self._write(latest)
        changed = [name for name in changed if latest[name].is_removed == self._bans.is_removed(name)]
        warnings = []
        if banned := [name for name in changed if latest[name].is_removed]:
            if self._bans.is_stored:  # otherwise every start does this
                warnings.append(
                    f"banned the removed users {list_briefly(banned)}, whose bans the store lacked"
                )
            await self._end_sessions(set(banned))
        if lifted := [name for name in changed if not latest[name].is_removed]:
            warnings.append(
                f"lifted the store's outdated bans of the readmitted users {list_briefly(lifted)}"
            )
        for text in (*warnings, *self.failures):
            if text not in earlier_failures:
                log.warning("%s", text)
        return [*warnings, *self.failures]

    def is_due(self, now: float) -> bool:
        """Return True if another node has made a decision, or if NATS lacks one of this node's."""
        cluster = self._core.cluster
        if cluster is None or cluster.problem() or now < self._check_at:
            return False
        self._check_at = now + CHECK_SECONDS
        return self._seen != self._records()

    async def _decide(self, latest: Decisions, user_name: str, *, is_removed: bool) -> None:
        revision = max(latest.get(user_name, UNDECIDED).revision + 1, int(self._core.store_time.now() * 1000))
        await self._write(latest | {user_name: Decision(revision, is_removed)})

    async def _end_sessions(self, user_names: Collection[str]) -> None:
        """An older store also has the sessions that the removal ended."""
        clients = Disconnector(self._core)
        client_ids = [each.client_id for each in self._core.sessions if each.user_name in user_names]
        try:
            await asyncio.gather(*map(clients.delete_session, client_ids))
        except BrokerError as error:
            log.warning("sessions of removed users remain: %s", error)

    # ---- reading

    @property
    def _is_store_open(self) -> bool:
        core = self._core
        if core.cluster is not None:
            return core.cluster.state != "stopped"
        return core.journal.ready or not core.journal.has_store

    def _records(self) -> dict[str, bytes]:
        if self._core.cluster is not None:
            return self._core.cluster.shared_values(REMOVAL_KIND)
        notes = self._core.notes.items_with_prefix(REMOVAL_PREFIX)
        return {key.removeprefix(REMOVAL_PREFIX): value for key, value in notes}

    async def _read(self) -> Decisions:
        """Return the latest decisions in the files and the store."""
        loaded = Accounts(self._core).loaded_files()
        self.failures = []
        self._files = {}
        for path in loaded.hashes or loaded.rules:
            await asyncio.to_thread(self._read_file, path)
        self._seen = self._records()
        latest = dict.fromkeys(self._bans.removed_users(), UNDATED_REMOVAL)
        for decisions in (_decode(self._seen), *self._files.values()):
            for name, decision in decisions.items():
                latest[name] = max(decision, latest.get(name, UNDECIDED))
        return latest

    def _read_file(self, path: str) -> None:
        if not os.path.isfile(path):  # a pipe can be read only once
            return
        try:
            self._files[path], damaged = read_decisions(read_lines(path))
        except BrokerError as error:
            self.failures.append(f"cannot look for removed users: {error}")
            return
        if damaged:
            self.failures.append(
                f"{path}, line {damaged[0]}: the comment about a removed user is damaged, and bans nobody; "
                'write it as `# pybroker removed user: "NAME" at 0` or delete it, and reload'
            )

    # ---- writing

    async def _write(self, latest: Decisions) -> None:
        for path, present in self._files.items():
            if missing := {name: each for name, each in latest.items() if present.get(name) != each}:
                try:
                    check_writable(path)
                    await asyncio.to_thread(edit_lines, path, partial(write_decisions, decisions=missing))
                    present.update(missing)
                except (BrokerError, OSError) as error:
                    self.failures.append(
                        f"{path} lacks the removal or readmission of {list_briefly(list(missing))}, "
                        f"which a lost store would undo: {error}; repair that and reload"
                    )
        if self._is_store_open:
            await self._update_store(latest)

    async def _update_store(self, latest: Decisions) -> None:
        stored = _decode(self._records())  # another node may have decided meanwhile
        missing = [
            (name, each)
            for name, each in latest.items()
            if each > stored.get(name, UNDECIDED)
            or (each == stored[name] and each.is_removed and not self._bans.is_removed(name))
        ]
        if not missing:
            return
        for name, decision in missing:
            if decision.is_removed:  # in force even if the store fails
                self._bans.table.apply(*self._bans.removal_ban(name))
        await self._core.slicer.add(self._core.access.end_invalid_logins())
        try:
            for start in range(0, len(missing), WRITES_AT_ONCE):
                await asyncio.gather(
                    *(self._store(*each) for each in missing[start : start + WRITES_AT_ONCE])
                )
        except BrokerError as error:
            self._seen = None
            log.warning("the store has not recorded the removed users: %s", error)

    async def _store(self, user_name: str, decision: Decision) -> None:
        """Write the decision before the ban, so that no other node takes a lifted ban for a lost one."""
        record = json.dumps(decision).encode()
        if self._core.cluster is None:
            self._core.notes.put(REMOVAL_PREFIX + user_name, record)
        else:
            await self._core.cluster.share(REMOVAL_KIND, user_name, record)
        if decision.is_removed:
            await self._bans.save(*self._bans.removal_ban(user_name))
        elif self._bans.is_removed(user_name):
            await self._bans.save(ban_key("user_name", user_name), b"")


def _decode(records: dict[str, bytes]) -> Decisions:
    return {name: Decision(*json.loads(value)) for name, value in records.items()}
