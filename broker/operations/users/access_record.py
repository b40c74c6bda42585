"""Keeps a cluster's changes to users and rules in NATS, for the nodes whose files lack them.

A node may have been away during a change, or may get its files from a template at each start. So each
changed line has a record with a *revision*, and a comment in each file names the newest revision that it has.
The comment travels with the contents: a file changed in an editor keeps it and stays as it is, while an old
copy gets the changes that came after it.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
from collections import defaultdict
from collections.abc import Iterator, Sequence

from broker.auth.acl.rules import EVERYONE
from broker.core.cluster import ClusterNode
from broker.core.state import Core
from broker.errors import BrokerError, NotFound
from broker.operations.node_requests import Unrecorded
from broker.operations.users.accounts import Accounts, ChangedLine, list_briefly
from broker.operations.users.file_update import Entry, FileUpdate, digest_hash
from broker.operations.users.old_access_record import apply_old_requests, find_old_requests
from broker.runtime.text_files import in_steps

log = logging.getLogger("broker.cluster")

KIND = "accessline"
UNDONE_KIND = "accessundone"  # the revision of a line that was then deleted in an editor
CHECK_SECONDS = 5
NATS_SECONDS = 10
WRITES_AT_ONCE = 200
MAX_REPLACED_HASHES = 100  # of one user; the oldest are kept too, because a template has those


class AccessRecord:
    """The caller holds the lock of reloads."""

    def __init__(self, core: Core, cluster: ClusterNode) -> None:
        self._core = core
        self._cluster = cluster
        self._applied: dict[str, bytes] = {}  # the records at the last attempt to update the files
        self._node_id = ""  # under which this node made that attempt
        self._check_at = 0.0
        self._newest_revision = 0
        self.failures: list[str] = []

    async def save(self, listener: str, lines: Sequence[ChangedLine]) -> None:
        """Record what this node has written to its files. Raise BrokerError."""
        if not lines or self._cluster.problem():  # the node that got the request reports an outage
            return
        self._newest_revision = max(self._newest_revision + 1, int(self._core.store_time.now() * 1e6))
        known = self._cluster.shared_values(KIND)
        records = {}
        for line in lines:
            self._newest_revision += 1  # a node that has seen only the first records must not skip the rest
            name = json.dumps([listener, True if line.subject is EVERYONE else line.subject, line.rule])
            replaced = json.loads(known[name])[2] if name in known else []
            replaced = list(dict.fromkeys([*replaced, *map(digest_hash, line.hashes)]))
            del replaced[MAX_REPLACED_HASHES // 2 : -MAX_REPLACED_HASHES // 2]
            records[name] = json.dumps([self._newest_revision, line.value, replaced]).encode()
        try:
            await self._share(KIND, records)
        except BrokerError as error:
            raise Unrecorded(f"NATS has not recorded the change, so repeat it later: {error}") from None

    async def _share(self, kind: str, records: dict[str, bytes]) -> None:
        items = list(records.items())
        for start in range(0, len(items), WRITES_AT_ONCE):
            step = items[start : start + WRITES_AT_ONCE]
            await asyncio.gather(*(self._cluster.share(kind, *each) for each in step))

    def is_due(self, now: float) -> bool:
        """Return True if there may be changes that this node has not looked at."""
        if self._cluster.problem() or (now < self._check_at and self._node_id == self._cluster.id):
            return False
        self._check_at = now + CHECK_SECONDS
        return self._node_id != self._cluster.id or self._applied != self._cluster.shared_values(KIND)

    async def catch_up(self) -> None:
        """Update the files, and put them in force."""
        core = self._core
        has_joined = self._node_id != self._cluster.id
        self._node_id = self._cluster.id
        old_requests = await find_old_requests(core, self._cluster) if has_joined else []
        updates = await self._update_files()
        try:
            for listener in {each.listener for each in updates}:
                await Accounts(core, listener).read_again()
            if old_requests:
                newer = {(each.line.subject, each.line.rule) for update in updates for each in update.entries}
                await apply_old_requests(core, self._cluster, old_requests, newer)
        except BrokerError as error:
            self._fail(error)
        if has_joined:
            await self._save_undone(updates)

    async def prepare_reload(self) -> list[str]:
        """Update the files, and return warnings about them."""
        updates = await self._update_files()
        await self._save_undone(updates)
        return [*(text for each in updates for text in _describe(each)), *self.failures]

    async def _update_files(self) -> list[FileUpdate]:
        """Write the changes that the files lack. Return the updates that have succeeded."""
        cluster = self._cluster
        if not cluster.problem():
            with contextlib.suppress(BrokerError, TimeoutError):  # this node's copy has to do
                async with asyncio.timeout(NATS_SECONDS):
                    await cluster.catch_up()
        self._applied = cluster.shared_values(KIND)
        entries = await asyncio.to_thread(_decode, self._applied, cluster.shared_values(UNDONE_KIND))
        self.failures = []
        written = []
        for update in self._group_by_file(entries):
            self._newest_revision = max(self._newest_revision, *(each.revision for each in update.entries))
            try:
                await asyncio.to_thread(update.write)
            except (BrokerError, OSError) as error:
                self._fail(error)
                continue
            written.append(update)
            for text in _describe(update):
                log.warning("%s", text)
        return written

    async def _save_undone(self, updates: list[FileUpdate]) -> None:
        """Record the grants that were deleted in an editor, so that an old file does not bring them back."""
        undone = {each.name: b"%d" % each.revision for update in updates for each in update.undone}
        try:
            await self._share(UNDONE_KIND, undone)
        except BrokerError as error:
            log.warning("NATS has not recorded the users and rules that were deleted from a file: %s", error)

    def _group_by_file(self, by_listener: dict[str, list[Entry]]) -> list[FileUpdate]:
        updates: dict[str, FileUpdate] = {}
        for listener, entries in by_listener.items():
            try:
                accounts = Accounts(self._core, listener)
            except NotFound:  # only other nodes have this listener
                continue
            for path, is_acl in ((accounts.password_path, False), (accounts.acl_path, True)):
                if path and (own := [each for each in entries if bool(each.line.rule) == is_acl]):
                    updates.setdefault(path, FileUpdate(path, is_acl, listener)).entries += own
        return list(updates.values())

    def _fail(self, error: Exception) -> None:
        self.failures.append(f"this node cannot apply the cluster's changes to users and rules: {error}")
        log.warning("%s", self.failures[-1])


def _describe(update: FileUpdate) -> Iterator[str]:
    if update.restored:
        yield (
            f"{update.path} lacked the cluster's changes for {list_briefly(update.restored)}, so they were "
            "made again; to undo one, use `pybroker ctl` or edit the file as it is now"
        )
    if update.overridden:
        yield (
            f"{update.path} has new passwords for {list_briefly(update.overridden)}, which override the "
            "cluster's changes to those users"
        )


def _decode(records: dict[str, bytes], undone: dict[str, bytes]) -> dict[str, list[Entry]]:
    """Return the entries by listener."""
    entries: defaultdict[str, list[Entry]] = defaultdict(list)
    for name, data in in_steps(records.items()):
        listener, subject, rule = json.loads(name)
        revision, value, digests = json.loads(data)
        if undone.get(name) == b"%d" % revision:
            value = None
        line = ChangedLine(EVERYONE if subject is True else subject, rule, value, digests)
        entries[listener].append(Entry(name, revision, line))
    return entries
