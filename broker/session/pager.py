"""Keeps the long queues of persistent sessions on disk, and reads them back as they drain.

A session's *resident* messages are in memory. Later ones go to its `DiskQueue`: each gets a `backlog` row,
and leaves memory when that row is committed.

Everything that needs the rows happens in one task for each session, a page at a time: refilling the memory,
dropping messages, passing shared messages to other members, and deleting the rows of a session that has
ended. The session's own methods never wait for it.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections import OrderedDict
from collections.abc import Callable, Iterable
from functools import partial
from operator import attrgetter
from typing import Final, TypeVar

from broker.errors import StoreUnavailable
from broker.packet.message import Message
from broker.runtime.diagnostics import LogLimiter, quote
from broker.runtime.futures import cancel_and_wait, start_task
from broker.session import queue_limits, sending
from broker.session.context import NEVER, SessionContext
from broker.session.delivery import Delivery
from broker.session.disk_queue import NO_LIMIT, DiskQueue, Handover
from broker.session.optional import Recheck
from broker.session.paged_entries import INVALID_ROW_ERRORS, EntryLoader
from broker.session.recent_entries import RecentEntries, disk_queue_of
from broker.session.runs.memory import QueuedRun
from broker.session.runs.stored import StoredRun
from broker.session.session import Session
from broker.store import backlog_queries
from broker.store.backlog_queries import BacklogRow, BacklogTotal, Page, Span
from broker.store.base import DurableStore
from broker.store.journal import Journal

log = logging.getLogger("broker.store")

PAGE_ROWS: Final = 1024
PAGE_BYTES: Final = 1 << 20  # may be exceeded by one row
REFILL_BYTES: Final = 4 << 20  # each read waits for the writer thread, so a draining session takes more
REFILL_BELOW_MESSAGES: Final = 16_384
DELETION_STEP_BYTES: Final = 16 << 20
MAX_CONCURRENT_READS: Final = 4  # reads share the writer thread, so a commit waits behind this many at most
MAX_OFFLINE_TASKS: Final = 64  # while this many tasks exist, offline sessions wait for one to end
MIN_EXPIRY_INTERVAL_SECONDS: Final = 1.0

T = TypeVar("T")


class Pager:
    """Moves messages between the sessions of one broker and its store. Implements SessionPager."""

    def __init__(self, journal: Journal, context: SessionContext) -> None:
        self._journal = journal
        self._context = context
        self._loader = EntryLoader(journal, context)
        self._recent = RecentEntries(journal, context, self._loader, self.wake)
        self._log = LogLimiter(log, context.clock)
        self._read_slots = asyncio.Semaphore(MAX_CONCURRENT_READS)
        self._is_running = False
        self._tasks: dict[Session, asyncio.Task[None]] = {}
        self._waiting_for_task: OrderedDict[Session, None] = OrderedDict()
        self._waiting_for_sweep: set[Session] = set()
        self._ended: set[Session] = set()  # those whose rows are being deleted
        # The core sets these two. The first drops the queued messages that a session may no longer read.
        self.check_permissions: Callable[[Session, int], bool] = lambda session, recheck: True
        self.offer_shared: Callable[[Session, Delivery], Handover] = lambda session, delivery: Handover.GONE
        journal.commit_observers.append(self._on_commit)

    # ---- starting and stopping

    def restore(self, total: BacklogTotal, session: Session | None) -> None:
        """Give a session its stored rows. Without a *session*, they are deleted after `start`."""
        disk_queue = DiskQueue(total.session, 0)
        disk_queue.last_id = total.last_id
        disk_queue.count = total.messages
        disk_queue.cost = total.cost
        disk_queue.qos_0_count = total.qos_0_messages
        disk_queue.qos_0_cost = total.qos_0_cost
        self._journal.mark_id_used(total.last_id)
        self._loader.first_own_id = max(self._loader.first_own_id, total.last_id + 1)
        owner = session or Session("", self._context)
        backlog = owner.ensure_backlog()
        backlog.disk = disk_queue
        backlog.qos_0_count += disk_queue.qos_0_count
        if session is None:
            self.discard(owner)
        elif total.expires_at is not None:
            session.ensure_backlog().expect_expiry_on_disk(total.expires_at - self._journal.clock_offset)

    async def relieve_memory(self, sessions: Iterable[Session]) -> None:
        """Move restored queues to disk, largest first, while they take the room of live traffic.

        Stores of formats 1 to 3 have no backlogs, so all their messages are restored into memory.
        """
        shortage = self._context.shortage
        candidates = [each for each in sessions if each.queue and disk_queue_of(each) is None]
        for session in sorted(candidates, key=attrgetter("message_bytes"), reverse=True):
            used, ceiling = shortage.usage(on_disk=False)
            row_bytes = len(session.queue) * self._context.overhead
            if used < ceiling // 2 or row_bytes > shortage.live_room(on_disk=True):
                return
            for entry in session.ensure_backlog().pop_pageable():
                if isinstance(entry, Delivery):
                    self.append_delivery(session, entry)
                elif entry.stored_part is not None:
                    self.append_run(session, entry.copy(), entry.stored_part.stored_run)
                session.ensure_backlog().release_entry(entry)
            try:
                await self._journal.wait_committed(self._journal.pending_batch)
            except StoreUnavailable:
                return

    def start(self) -> None:
        self._is_running = True
        self.sweep()

    async def stop(self) -> None:
        """End all work. Whatever is left of it is found again at the next start."""
        self._is_running = False
        await cancel_and_wait(self._tasks.values())

    def sweep(self) -> None:
        """Resume the work that had to wait."""
        sessions = self._waiting_for_sweep
        self._waiting_for_sweep = set()
        for session in sessions:
            self.wake(session)

    # ---- appending

    def append_delivery(self, session: Session, delivery: Delivery, is_postponed: bool = False) -> None:
        """Store a delivery at the end of the session's queue. With *is_postponed*, write its row later."""
        self._recent.append_delivery(session, delivery, is_postponed or self.must_postpone(delivery.message))
        self.refill(session)

    def append_run(self, session: Session, run: QueuedRun, stored: StoredRun | None) -> StoredRun:
        """Store a run at the end of the session's queue. See `SessionRecord.add_run` for *stored*."""
        stored = self._recent.append_run(session, run, stored)
        self.refill(session)
        return stored

    def must_postpone(self, message: Message) -> bool:
        """See `Journal.must_postpone`."""
        return self._journal.must_postpone(message)

    def _on_commit(self) -> None:
        if self._recent.uncommitted:
            sessions = self._recent.uncommitted
            self._recent.uncommitted = set()
            for session in sessions:
                self._release_committed(session)

    def _release_committed(self, session: Session) -> None:
        """Free the recent entries whose rows are committed, unless the session is about to send them."""
        disk_queue = disk_queue_of(session)
        if disk_queue is None or not disk_queue.recent:
            return
        has_work = (
            disk_queue.trim_to_bytes != NO_LIMIT or disk_queue.filters_to_move or session in self._ended
        )
        if (
            session.connected
            and not has_work
            and disk_queue.cost <= min(PAGE_BYTES, queue_limits.resident_bytes(session))
        ):
            return
        may_compact = not session.connected and session not in self._tasks
        self._recent.release_committed(session, disk_queue, may_compact)
        if has_work:
            self.wake(session)

    # ---- the task of a session

    def refill(self, session: Session) -> None:
        """Fetch more messages soon, if memory has room for them."""
        if self._wants_page(session):
            self.wake(session)

    def discard(self, session: Session) -> None:
        """Take over the disk queue of a session that has ended, and delete it in steps."""
        self._ended.add(session)
        self.wake(session)

    def wake(self, session: Session) -> None:
        """Have the session's task look for work."""
        if not self._is_running:
            self._waiting_for_sweep.add(session)
        elif session not in self._tasks:
            # Postponed messages take memory, and must not wait behind tasks that wait for the disk.
            if len(self._tasks) < MAX_OFFLINE_TASKS or session.connected or session.postponed_bytes:
                self._waiting_for_task.pop(session, None)
                self._tasks[session] = start_task(self._work(session))
            else:
                self._waiting_for_task[session] = None

    async def _work(self, session: Session) -> None:
        try:
            while (disk_queue := disk_queue_of(session)) is not None:
                if not await self._step(session, disk_queue):
                    break
        except StoreUnavailable as error:
            self._waiting_for_sweep.add(session)
            self._log.log(
                logging.ERROR, "read", session.client_id,
                "cannot read the queued messages of client %s: %s", quote(session.client_id), error,
            )  # fmt: skip
        except Exception:
            log.exception("unexpected error in the queue of client %s", quote(session.client_id))
        finally:
            del self._tasks[session]
            if self._waiting_for_task and len(self._tasks) < MAX_OFFLINE_TASKS:
                self.wake(self._waiting_for_task.popitem(last=False)[0])

    async def _step(self, session: Session, disk_queue: DiskQueue) -> bool:
        """Do the most urgent piece of work. Return False if there is none that can be done now."""
        if not disk_queue.recent and (disk_queue.count <= 0 or not disk_queue.has_older_messages):
            self._close(session, disk_queue)
            return False
        has_ended = session in self._ended
        if has_ended and disk_queue.postponed is not None:
            return await self._discard_postponed(session, disk_queue)
        if self._wants_page(session):
            free_bytes = queue_limits.resident_bytes(session) - session.message_bytes
            await self._page_in(session, disk_queue, min(REFILL_BYTES, free_bytes))
            self._send(session, disk_queue)
            return True
        if has_ended or not queue_limits.exceeds(session, disk_queue.trim_to_bytes):
            disk_queue.trim_to_bytes = NO_LIMIT
        elif disk_queue.trim_to_bytes != NO_LIMIT and not disk_queue.qos_0_count:
            return await self._drop_oldest(session, disk_queue)
        self._release_committed(session)
        if not await self._confirm_removals(session, disk_queue):
            return False
        if has_ended:
            return await self._delete_page(session, disk_queue)
        if disk_queue.trim_to_bytes != NO_LIMIT:
            return await self._drop_qos_0(session, disk_queue)
        if disk_queue.expires_at <= self._context.clock():
            return await self._drop_expired(session, disk_queue)
        if disk_queue.filters_to_move:
            return await self._move_shared(session, disk_queue)
        return self._wants_page(session)

    def _close(self, session: Session, disk_queue: DiskQueue) -> None:
        backlog = session.ensure_backlog()
        backlog.qos_0_count -= disk_queue.qos_0_count  # 0 unless the store is damaged
        backlog.disk = None
        if session in self._ended:
            self._ended.remove(session)
            session.release_idle_state()  # ends a reference cycle
        self._recent.compactor.forget(session)
        self._context.flow.drained(session, 0)
        if session.connected:
            sending.send_pending(session)

    async def _query(self, read: Callable[[DurableStore], T]) -> T:
        async with self._read_slots:
            return await self._journal.query(read)

    async def _read(
        self, session: Session, disk_queue: DiskQueue, read: Callable[..., Page], after_id: int, size: int
    ) -> tuple[Page, list[BacklogRow]]:
        """Return a page, and those of its rows that have not been removed."""
        self._recent.compactor.forget(session)
        await self._journal.wait_committed(disk_queue.compaction_batch)
        span = Span(disk_queue.session_row_id, max(after_id, disk_queue.read_to_id), disk_queue.last_id)
        count = PAGE_ROWS
        if read is backlog_queries.read_oldest:  # rows beyond *size* would be read in vain
            count = min(count, 1 + max(0, size) * disk_queue.count // max(1, disk_queue.cost))
        page = await self._query(lambda store: read(store, span, max(1, count), size))
        removed_ids = disk_queue.removed_ids
        return page, [row for row in page.rows if row.id not in removed_ids] if removed_ids else page.rows

    # ---- refilling the memory

    def _wants_page(self, session: Session) -> bool:
        client = session.client
        if (
            client is None
            or client.is_closing
            or session.ensure_backlog().count_in_memory >= REFILL_BELOW_MESSAGES
        ):
            return False
        if not (session.queue or session.inflight.used_slots or session.inflight.resend):
            return True
        resident_bytes = queue_limits.resident_bytes(session)
        return resident_bytes - session.message_bytes > min(PAGE_BYTES, resident_bytes // 2)

    async def _page_in(self, session: Session, disk_queue: DiskQueue, size: int) -> None:
        """Move the oldest messages, of about *size* bytes and at least one, to the queue in memory."""
        if not disk_queue.has_older_messages:
            remaining_cost = disk_queue.cost - max(1, size)
            while disk_queue.recent and disk_queue.cost > remaining_cost:
                self._recent.make_resident(session, disk_queue)
            return
        client = session.client
        page, rows = await self._read(session, disk_queue, backlog_queries.read_oldest, 0, size)
        if session.client is not client or session in self._ended:
            return
        for row in rows:
            session.ensure_backlog().count_on_disk(-(row.run_length or 1), -row.cost, row.qos)
        disk_queue.read_to_id = page.end_id
        self._loader.enqueue_page(session, rows, page)

    def _send(self, session: Session, disk_queue: DiskQueue) -> None:
        if session.connected and session not in self._ended:
            if disk_queue.recheck and not self.check_permissions(session, disk_queue.recheck):
                return
            if disk_queue.trim_to_bytes != NO_LIMIT:
                session.ensure_backlog().trim(disk_queue.trim_to_bytes)
            sending.send_pending(session)
        elif disk_queue.recheck:
            # Trimming also reads pages for an offline session. What it leaves is checked on resuming.
            session.ensure_optional().recheck |= Recheck(disk_queue.recheck)

    # ---- removing messages

    async def _confirm_removals(self, session: Session, disk_queue: DiskQueue) -> bool:
        """Wait until earlier removals are committed, so that no query finds those rows again."""
        if disk_queue.removed_ids is None:
            return True
        if self._journal.failure is None:
            with contextlib.suppress(StoreUnavailable):
                await self._journal.wait_committed(self._journal.pending_batch)
                disk_queue.removed_ids = None
                return True
        self._waiting_for_sweep.add(session)
        return False

    def _remove(self, session: Session, disk_queue: DiskQueue, row: BacklogRow) -> None:
        if disk_queue.removed_ids is None:
            disk_queue.removed_ids = set()
        disk_queue.removed_ids.add(row.id)
        session.ensure_backlog().count_on_disk(-(row.run_length or 1), -row.cost, row.qos)
        self._loader.delete_row(row)
        self._context.flow.drained(session, row.cost)

    def _load(self, row: BacklogRow, page: Page) -> Delivery | None:
        """Return the delivery of a row, or None if it is damaged."""
        try:
            return self._loader.load_delivery(row, page)
        except INVALID_ROW_ERRORS as error:
            self._loader.report_invalid(row, error)
            return None

    def _drop(
        self, session: Session, disk_queue: DiskQueue, row: BacklogRow, page: Page, reason: str
    ) -> None:
        delivery = self._load(row, page)
        self._remove(session, disk_queue, row)
        self._context.dropped(session.client_id, None if delivery is None else delivery.message, reason)

    async def _drop_oldest(self, session: Session, disk_queue: DiskQueue) -> bool:
        if self._context.queue_full != "drop_oldest":
            disk_queue.trim_to_bytes = NO_LIMIT
            return True
        if not session.queue:
            await self._page_in(
                session,
                disk_queue,
                min(PAGE_BYTES, queue_limits.excess_bytes(session, disk_queue.trim_to_bytes)),
            )
        session.ensure_backlog().trim(disk_queue.trim_to_bytes)
        self._send(session, disk_queue)
        return True

    async def _drop_qos_0(self, session: Session, disk_queue: DiskQueue) -> bool:
        if max(disk_queue.qos_0_searched_to_id, disk_queue.read_to_id) >= disk_queue.last_id:
            if disk_queue.recent:
                return False  # their commit wakes the task
            disk_queue.trim_to_bytes = NO_LIMIT
            return True
        size = min(PAGE_BYTES, queue_limits.excess_bytes(session, disk_queue.trim_to_bytes))
        read = partial(backlog_queries.read_matching, matches=lambda row: row.qos == 0)
        page, rows = await self._read(session, disk_queue, read, disk_queue.qos_0_searched_to_id, size)
        for row in rows:
            if not queue_limits.exceeds(session, disk_queue.trim_to_bytes):
                return True
            self._drop(
                session, disk_queue, row, page, queue_limits.drop_reason(session, disk_queue.trim_to_bytes)
            )
        disk_queue.qos_0_searched_to_id = page.end_id
        return True

    async def _drop_expired(self, session: Session, disk_queue: DiskQueue) -> bool:
        clock_offset = self._journal.clock_offset
        now = self._context.clock()
        read = partial(backlog_queries.read_expired, now=now + clock_offset)
        last_id = disk_queue.last_id
        page, rows = await self._read(session, disk_queue, read, 0, PAGE_BYTES)
        for row in rows:
            self._drop(session, disk_queue, row, page, "expired")
        if rows:
            return True
        span = Span(disk_queue.session_row_id, disk_queue.read_to_id, last_id)
        found = await self._query(
            lambda store: backlog_queries.find_next_expiry(store, span, now + clock_offset)
        )
        expires_at = NEVER if found is None else found - clock_offset
        if disk_queue.last_id != last_id:  # the queries have missed the newest rows
            expires_at = now
        disk_queue.expires_at = NEVER
        session.ensure_backlog().expect_expiry_on_disk(max(expires_at, now + MIN_EXPIRY_INTERVAL_SECONDS))
        return True

    async def _move_shared(self, session: Session, disk_queue: DiskQueue) -> bool:
        if session.connected:
            disk_queue.filters_to_move -= session.subscriptions.keys()
        filters = disk_queue.filters_to_move
        if not filters or max(disk_queue.moved_to_id, disk_queue.read_to_id) >= disk_queue.last_id:
            if filters and disk_queue.recent:
                return False  # their commit wakes the task
            disk_queue.filters_to_move = frozenset()
            return True
        read = partial(backlog_queries.read_matching, matches=lambda row: row.share in filters)
        page, rows = await self._read(session, disk_queue, read, disk_queue.moved_to_id, self._handover_bytes)
        if disk_queue.filters_to_move is not filters:  # the search must start again
            return True
        for row in rows:
            handover = self._offer(session, row, page)
            if handover is Handover.LATER:
                self._waiting_for_sweep.add(session)
                return False
            if handover is Handover.GONE:
                self._remove(session, disk_queue, row)
            disk_queue.moved_to_id = row.id
        disk_queue.moved_to_id = page.end_id
        return True

    @property
    def _handover_bytes(self) -> int:
        """How much to pass to other members at once. It stays in memory until the next commit."""
        budget = self._context.budget
        return min(PAGE_BYTES, (budget.low_threshold - budget.used) // 8)

    def _offer(self, session: Session, row: BacklogRow, page: Page) -> Handover:
        delivery = self._load(row, page)
        if delivery is None:
            return Handover.GONE
        self._loader.hold_content(delivery.message, row.content)  # so that its next holder shares the row
        handover = self.offer_shared(session, delivery)
        self._journal.remove_reference(delivery.message, keep_row=True)
        return handover

    async def _discard_postponed(self, session: Session, disk_queue: DiskQueue) -> bool:
        """Free the postponed messages of a session that has ended. This needs no disk."""
        for _ in range(PAGE_ROWS):
            if disk_queue.postponed is None:
                break
            delivery = disk_queue.postponed.entries[0].entry
            if delivery.shared_filter and self.offer_shared(session, delivery) is Handover.LATER:
                self._waiting_for_sweep.add(session)
                return False
            self._recent.discard_postponed(disk_queue)
        await asyncio.sleep(0)
        return True

    async def _delete_page(self, session: Session, disk_queue: DiskQueue) -> bool:
        if not disk_queue.has_older_messages:
            return not disk_queue.recent  # their commit wakes the task
        read = partial(backlog_queries.read_abandoned, shared_size=self._handover_bytes)
        page, rows = await self._read(session, disk_queue, read, 0, DELETION_STEP_BYTES)
        for row in rows:
            if row.share and self._offer(session, row, page) is Handover.LATER:
                self._waiting_for_sweep.add(session)
                return False
            self._remove(session, disk_queue, row)
            disk_queue.read_to_id = row.id
        disk_queue.read_to_id = page.end_id
        return True
