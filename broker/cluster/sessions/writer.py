"""Keeps the records of this node's sessions up to date, and gives up the sessions that have moved."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass

from broker.cluster.errors import Fenced, WriteConflict
from broker.cluster.node import Node
from broker.cluster.quota import FULL
from broker.cluster.sessions.batches import Batches
from broker.cluster.sessions.damage import DamagedSessions
from broker.cluster.sessions.format import RECORD_KIND, Change, Head
from broker.cluster.sessions.pager import SpillPager, SpillSave
from broker.cluster.sessions.pages import CONCURRENT_PAGES, delete_pages, write_changes
from broker.cluster.sessions.payloads import Payloads
from broker.cluster.sessions.recorder import Recorder
from broker.errors import MqttError, SessionTakenOver
from broker.hook.validation import future_error
from broker.mqtt.state import MqttState
from broker.runtime.diagnostics import LogLimiter, quote
from broker.runtime.timing import sleep
from broker.session.context import NEVER
from broker.session.session import Session
from broker.session.will import set_will, set_will_due

log = logging.getLogger("broker.cluster")

CONCURRENT_SAVES = 128
CHECKPOINT_STEP_SESSIONS = 64  # leaves room for the saves that clients are waiting for
RETRY_SECONDS = 1.0


@dataclass(slots=True)
class Save:
    done: asyncio.Future[None]  # also when the session is lost; its client has been closed by then
    batch: int = 0  # in the journal, if output may wait for this save


class RecordWriter:
    """Writes each record by compare-and-set, one save at a time. Implements Saver."""

    def __init__(self, core: MqttState, node: Node, flush_source: Callable[[str], Awaitable[None]]) -> None:
        self.core = core
        self._node = node
        self._flush_source = flush_source
        self.quota = node.quota
        self.rewind = node.rewind
        self.batches = Batches(core.journal)
        self.payloads = Payloads(node, self._payloads_being_saved)
        self.damaged = DamagedSessions(node)
        self.pager = SpillPager(node, self.damaged, self.owns, self._save_soon)
        self.owned: dict[str, Recorder] = {}  # by ClientID
        self.loading: dict[str, Recorder] = {}  # claimed, but not yet complete enough to be saved
        self.connecting: set[str] = set()  # these ClientIDs stay claimed even without a session
        self.dirty: set[Recorder] = set()
        self._requested: dict[Recorder, Save] = {}
        self._running: dict[Recorder, Save] = {}
        self._storing: set[Recorder] = set()  # their running saves wait only for NATS
        self._checkpoint = 0  # the latest position that this node has published
        self._slots = asyncio.Semaphore(CONCURRENT_SAVES)
        self._page_slots = asyncio.Semaphore(CONCURRENT_PAGES)
        self._error_log = LogLimiter(log, core.clock)

    def owns(self, recorder: Recorder) -> bool:
        return self.owned.get(recorder.head.client_id) is recorder

    def is_behind(self) -> bool:
        """Return True if routing should wait for spilled messages to be stored.

        A save that may itself be waiting for the log does not count.
        """
        if not self.pager.is_full:
            return False
        starting = () if self._slots.locked() else self._requested.keys() - self._running.keys()
        return any(self.pager.has_spill(each.session) for each in (*self._storing, *starting))

    def _payloads_being_saved(self) -> Iterator[str]:
        for recorder in self._running:
            yield from recorder.head.payloads.values()

    def save_now(self, recorder: Recorder) -> int:
        """Begin saving. Return the journal batch that commits when the current state is stored."""
        if not self.owns(recorder):
            return 0
        save = self._request(recorder)
        if not save.batch:
            save.batch = self.batches.add(save.done)
        self.core.journal.change_count += 1
        return save.batch

    def _save_soon(self, recorder: Recorder) -> None:
        """Begin saving, if NATS has room. No output waits for that."""
        if self.owns(recorder) and not recorder.waits_for_room:
            self._request(recorder)

    async def wait_saved(self, recorder: Recorder) -> None:
        """Wait for the saves that have been requested so far."""
        save = self._requested.get(recorder) or self._running.get(recorder)
        if save is not None:
            await asyncio.shield(save.done)

    async def checkpoint(self) -> None:
        """Save the sessions that differ from their records, then publish how far all records are complete."""
        node = self._node
        position = node.log.applied
        recorders = list(self.dirty.union(self._requested, self._running))
        self.dirty.clear()
        # This corrects the total for the sessions that have been forgotten.
        self.quota.unsaved_bytes = sum(each.unsaved_bytes for each in {*recorders, *self.loading.values()})
        try:
            while recorders:
                step = recorders[-CHECKPOINT_STEP_SESSIONS:]
                for recorder in step:
                    if not (recorder.has_changes and self.owns(recorder)):
                        continue
                    if recorder.waits_for_room:
                        self.dirty.add(recorder)
                    else:
                        self._request(recorder)
                for recorder in step:
                    await self.wait_saved(recorder)
                del recorders[-CHECKPOINT_STEP_SESSIONS:]
        finally:
            self.dirty.update(filter(self.owns, recorders))
        await node.log.flush()  # shared messages that went to other members
        node.members.set_checkpoint(position)
        self._checkpoint = position

    def _request(self, recorder: Recorder) -> Save:
        save = self._requested.get(recorder)
        if save is None:
            save = self._requested[recorder] = Save(asyncio.get_running_loop().create_future())
            if recorder not in self._running:
                self._node.spawn(self._run_saves(recorder))
        return save

    async def _run_saves(self, recorder: Recorder) -> None:
        while recorder in self._requested:
            async with self._slots:
                if not self.owns(recorder):
                    return
                save = self._running[recorder] = self._requested.pop(recorder)
                while self.owns(recorder) and not await self._try_write(recorder):
                    recorder.needs_rewrite = True
                if self._running.pop(recorder, None) is save:
                    save.done.set_result(None)

    async def _try_write(self, recorder: Recorder) -> bool:
        try:
            return await self._write(recorder)
        except WriteConflict:
            self.forget(recorder, SessionTakenOver("the session has moved to another node"))
        except Fenced:
            raise
        except Exception as error:
            client_id = quote(recorder.head.client_id)
            self._error_log.log(
                logging.ERROR, "save", client_id, "cannot save session %s: %r", client_id, error
            )
            await sleep(RETRY_SECONDS)
        return False

    async def _write(self, recorder: Recorder) -> bool:
        """Store the current state. Return False if a message that it no longer includes was not stored."""
        head = recorder.head
        had_pages = bool(head.pages)
        former_payloads = set(head.payloads.values())
        changes, size = recorder.update_head(self._node.log.applied, self._checkpoint)
        had_spill = head.spill is not None
        spill = None if head.loading else self.pager.update_head(recorder.session, head)
        if head.loading:
            self.dirty.add(recorder)
            text = "%s, so the newest messages of session %s are stored only in the log"
            self._error_log.log(logging.WARNING, "room", "", text, FULL, quote(head.client_id))
        self.quota.writing_bytes += size
        try:
            is_saved = await self._write_head(recorder, changes, spill, had_pages and not head.pages)
            if is_saved and had_spill and head.spill is None:
                self.pager.delete_pages(head.client_id, recorder.sequence)
            elif is_saved and spill is not None and spill.read_sequence:
                self.pager.delete_pages(head.client_id, spill.read_sequence)
            return is_saved
        finally:
            self.quota.writing_bytes -= size
            self.quota.count(size)
            recorder.unstored_payloads = None
            if not former_payloads.issubset(head.payloads.values()):
                self.payloads.needs_sweep = True

    async def _write_head(
        self, recorder: Recorder, changes: Iterator[Change], spill: SpillSave | None, replaces_pages: bool
    ) -> bool:
        node = self._node
        head = recorder.head
        previous = recorder.sequence
        is_deletion = recorder.has_ended and head.client_id not in self.connecting
        prerequisites, recorder.prerequisites = recorder.prerequisites, []
        await node.groups.wait_for_departures()
        await node.groups.wait_for_passed_messages()
        await node.log.outbox.flush_singles(head.client_id)  # its will
        if recorder.needs_flush:
            recorder.needs_flush = False
            await node.log.flush()
        if prerequisites:
            await asyncio.wait(prerequisites)
            if any(future_error(each) for each in prerequisites):
                return False
        await self._flush_source(head.client_id)
        self._storing.add(recorder)
        try:
            if is_deletion:
                await self._put(recorder, b"")
                self.forget(recorder, SessionTakenOver("the session has ended"))
            else:
                for digest, payload in (recorder.unstored_payloads or {}).items():
                    await self.payloads.store(digest, payload)
                if spill is not None:
                    await self.pager.write_pages(head.client_id, spill, self._page_slots)
                await write_changes(
                    node, head, changes, recorder.token, previous, self._page_slots, recorder.begin_tail
                )
                await self._put(recorder, head.encode())
        finally:
            self._storing.discard(recorder)
        if replaces_pages:
            node.spawn(delete_pages(node, head, previous))
        return True

    async def _put(self, recorder: Recorder, value: bytes) -> None:
        """Replace the record, or delete it if *value* is empty. Raise WriteConflict if the session has moved.

        While the record names this node, the save goes on, and so holds the checkpoint back.
        """
        records = self._node.records
        client_id = recorder.head.client_id
        while True:
            try:
                recorder.note_saved(await records.put(RECORD_KIND, client_id, value, recorder.sequence))
                return
            except WriteConflict:
                record = await records.get(RECORD_KIND, client_id, known=recorder.sequence)
                if _owner_of(record.value) != self._node.id or not self.owns(recorder):
                    raise
            self.report_false_conflict(client_id)
            recorder.sequence = record.sequence
            await sleep(RETRY_SECONDS)

    def report_false_conflict(self, client_id: str) -> None:
        text = "keeping session %s: NATS reported a conflict, but the record still names this node"
        self._error_log.log(logging.WARNING, "conflict", client_id, text, quote(client_id))

    def forget(self, recorder: Recorder, error: MqttError) -> None:
        """Stop owning a ClientID, and close its client with *error*.

        Its record must no longer name this node, unless the node publishes no further checkpoint. Otherwise
        no node would adopt the session, and its next owner would skip the log up to that checkpoint.
        """
        if not self.owns(recorder):
            return
        del self.owned[recorder.head.client_id]
        if recorder.session is not None:
            self.discard_session(recorder.session, error)
        self.dirty.discard(recorder)
        for save in (self._requested.pop(recorder, None), self._running.pop(recorder, None)):
            if save is not None:
                save.done.set_result(None)

    def discard_session(self, session: Session, error: MqttError) -> None:
        """Free a session without ending it. Its will and its shared messages are the next owner's."""
        core = self.core
        session.recorder = None
        session.state_recorder = None
        set_will(session, None)
        set_will_due(session, NEVER)
        if core.access.permissions is not None:
            core.access.permissions.restored_wills.pop(session.client_id, None)
        client = core.clients.get(session.client_id)
        if client is not None and client.session is session:
            del core.clients[session.client_id]
            client.end(error)
            session.detach(client)
        if core.sessions.delete(session):
            core.subscriptions.forget_session(session)
        session.clear()


def _owner_of(value: bytes) -> str:
    """Return the ID of the node that a record names, or "" if it is deleted or cannot be read."""
    try:
        return Head.decode(value).owner
    except ValueError:
        return ""
