"""Rebuilds claimed sessions from their records and the message log."""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Awaitable, Callable

from broker.cluster.entries import note_position
from broker.cluster.errors import Fenced
from broker.cluster.node import Node
from broker.cluster.sessions.format import (
    POSITION_KEY_PREFIX,
    RECHECK_KEY,
    RECORD_KIND,
    RULES_KEY,
    Head,
    Items,
    Kind,
    apply_changes,
    decode_delivery,
    decode_message,
    decode_subscription,
)
from broker.cluster.sessions.pages import (
    CONCURRENT_LARGE_READS,
    CONCURRENT_PAGES,
    has_large_pages,
    read_changes,
)
from broker.cluster.sessions.recorder import Recorder
from broker.cluster.sessions.replay import Replay
from broker.cluster.sessions.salvage import salvage_items
from broker.cluster.sessions.writer import RecordWriter
from broker.core.revocation import mark_restored_session
from broker.core.stored_rechecks import restore_recheck
from broker.core.stored_rules import restore_grant
from broker.core.will_permissions import restored_client_info
from broker.errors import MqttError
from broker.packet.enums import Version
from broker.runtime.timing import monotonic
from broker.session.context import NEVER
from broker.session.session import Session
from broker.session.will import PendingWill, set_will, set_will_client_info, set_will_due
from broker.store.budget import MIN_SHARED_BYTES, ByteBudget

RestoreSource = Callable[[Session, bytes], Awaitable[None]]

RECENT_PAYLOAD_SECONDS = 120  # longer than sessions wait for a node with room
PRUNE_SECONDS = 1.0
PRUNE_SECONDS_PER_PAYLOAD = 1e-5  # so that pruning takes a small share of the time


class RecentPayloads:
    """Lets sessions that are loaded together share a payload in memory, as they did on their former node."""

    def __init__(self, budget: ByteBudget) -> None:
        self._budget = budget
        self._payloads: dict[bytes, bytes] = {}
        self._used_at = 0.0

    def share(self, payload: bytes) -> bytes:
        """Return an equal payload that was loaded recently, or else *payload*."""
        if len(payload) < MIN_SHARED_BYTES:
            return payload
        if not self._payloads:
            asyncio.get_running_loop().call_later(PRUNE_SECONDS, self._prune)
        self._used_at = monotonic()
        return self._payloads.setdefault(payload, payload)

    def _prune(self) -> None:
        """Forget the payloads that no session holds any more, because the budget does not count them."""
        if monotonic() - self._used_at > RECENT_PAYLOAD_SECONDS:
            self._payloads = {}
        self._payloads = {each: each for each in self._payloads if self._budget.is_shared(each)}
        if self._payloads:
            seconds = PRUNE_SECONDS + PRUNE_SECONDS_PER_PAYLOAD * len(self._payloads)
            asyncio.get_running_loop().call_later(seconds, self._prune)


class Loader:
    """Nothing else sees a session until it is complete.

    The sessions that arrive during one replay share the next, as all clients of a dead node return at once.
    """

    def __init__(self, node: Node, writer: RecordWriter, restore_source: RestoreSource) -> None:
        self._core = writer.core
        self._node = node
        self._writer = writer
        self._restore_source = restore_source
        self._page_slots = asyncio.Semaphore(CONCURRENT_PAGES)
        self._large_page_slots = asyncio.Semaphore(CONCURRENT_LARGE_READS)
        self._payloads = RecentPayloads(writer.core.budget)
        self._next_replay: Replay | None = None
        self._latest_task: asyncio.Task[None] | None = None

    async def load(self, recorder: Recorder) -> None:
        """Make a ClientID that has just been claimed this node's own. Cancel either all loads or none."""
        client_id = recorder.head.client_id
        self._writer.loading[client_id] = recorder
        recorder.arrived_at = self._core.clock()
        self._core.access.forget_reads(client_id)  # the client has logged in elsewhere since they were cached
        try:
            if recorder.head.version:
                await self._read(recorder)
            if recorder.session is not None and recorder.session.subscriptions:
                await self._join_replay(recorder)
            else:
                await self._node.log.reach(recorder.head.seen)  # the next save must not lower the position
                self._activate(recorder)
        finally:
            del self._writer.loading[client_id]
            if not self._writer.owns(recorder):
                self._discard(recorder)

    async def _read(self, recorder: Recorder) -> None:
        head = recorder.head
        state = self._node.streams.state
        try:
            items, payloads, is_whole = await self._read_parts(head)
            if not is_whole:  # a leader that was just elected may lack the newest records
                await state.wait_for_bounds(recorder.token)
                items, payloads, is_whole = await self._read_parts(head)
            if not (is_whole or items[Kind.SUBSCRIPTION] or items[Kind.DELIVERY] or head.spill):
                raise LookupError("none of its subscriptions and messages can be read")
            session = self._build_session(recorder, items, payloads)
        except Fenced:
            raise
        except (LookupError, ValueError, struct.error, MqttError) as error:
            self._discard(recorder)
            await self._report_damage(recorder, f"was discarded: {error}")
            return
        if not is_whole:
            message_count = session.queued_count + len(session.inflight.entries)
            loss = (
                f"has lost part of its record in {state.name} (subscriptions kept: "
                f"{len(session.subscriptions)}, messages kept: {message_count})"
            )
            if not await self._report_damage(recorder, loss):
                self._discard(recorder)
                return
            recorder.needs_rewrite = True
        await self._restore_source(session, items[Kind.SOURCE].get("", b""))

    async def _report_damage(self, recorder: Recorder, loss: str) -> bool:
        """Return False instead if a later owner has replaced the pages. The next save will notice that."""
        client_id = recorder.head.client_id
        record = await self._node.records.get(RECORD_KIND, client_id, known=recorder.token)
        if record.sequence != recorder.token:
            return False
        await self._writer.damaged.report(client_id, loss)
        return True

    async def _read_parts(self, head: Head) -> tuple[Items, dict[str, bytes], bool]:
        """Return the usable items, the payloads that are stored apart, and whether nothing is missing."""
        slots = self._large_page_slots if has_large_pages(head) else self._page_slots
        fragments = await read_changes(self._node, head, slots)
        has_all_pages = len(fragments) == 1
        items = apply_changes(fragments[0]) if has_all_pages else salvage_items(head, fragments)
        del fragments  # they are as large as the backlog
        payloads = {}
        for key, digest in head.payloads.items():
            if payload := await self._writer.payloads.load(digest):
                payloads[key] = payload
            else:
                items[Kind.DELIVERY].pop(key, None)
        return items, payloads, has_all_pages and len(payloads) == len(head.payloads)

    def _join_replay(self, recorder: Recorder) -> asyncio.Task[None]:
        if self._next_replay is None or self._latest_task is None or self._latest_task.done():
            self._next_replay = Replay(self._node)
            self._latest_task = self._node.spawn(self._run_replay(self._next_replay, self._latest_task))
        self._next_replay.add(recorder)
        return self._latest_task

    async def _run_replay(self, replay: Replay, previous: asyncio.Task[None] | None) -> None:
        if previous is not None and not previous.done():
            await asyncio.wait([previous])
        self._next_replay = None
        await replay.run()
        for recorder in replay.recorders.values():
            self._activate(recorder)

    def _activate(self, recorder: Recorder) -> None:
        core = self._core
        self._writer.owned[recorder.head.client_id] = recorder
        session = recorder.session
        if session is not None:
            core.sessions.add(session)
            core.sessions.schedule_deadlines(session)
            for subscription in session.subscriptions.values():
                core.subscriptions.restore(session, subscription)
            core.subscriptions.announce_restored()
            mark_restored_session(core, session)

    def _discard(self, recorder: Recorder) -> None:
        if recorder.session is not None:
            self._writer.discard_session(recorder.session, Fenced())
        recorder.session = None
        recorder.will = None
        recorder.rules = b""
        recorder.recheck = b""
        recorder.held_ids.clear()

    def _build_session(self, recorder: Recorder, items: Items, payloads: dict[str, bytes]) -> Session:
        """Limits are not applied, because everything in the record may have been acknowledged."""
        core = self._core
        head = recorder.head
        clock_offset = core.store_time.now() - core.clock()
        session = recorder.session = Session(head.client_id, core.sessions.context)
        session.reserve_fixed_bytes(core.sessions.empty_session_bytes(head.client_id, head.user_name))
        session.user_name = head.user_name
        session.version = Version(head.version)
        session.attempt_at = head.attempt_at
        session.expiry_interval = head.expiry_interval
        session.expires_at = NEVER if head.expires_at is None else head.expires_at - clock_offset
        if will := items[Kind.WILL].get(""):
            recorder.will = PendingWill(decode_message(will, clock_offset), head.will_delay)
            set_will(session, recorder.will)
            set_will_due(session, NEVER if head.will_due is None else head.will_due - clock_offset)
            info = restored_client_info(session, had_login_rules=head.will_has_login_rules)
            set_will_client_info(session, info)
            if core.access.permissions is not None and head.will_allowed is not None:
                core.access.permissions.restored_wills[head.client_id] = head.will_allowed
        for topic_filter, value in items[Kind.SUBSCRIPTION].items():
            session.subscribe(decode_subscription(topic_filter, value))
        for key, value in items[Kind.DELIVERY].items():
            delivery = decode_delivery(value, items[Kind.PROGRESS].get(key), clock_offset)
            delivery.record = recorder
            delivery.row_id = int(key)
            routed = delivery.message.original or delivery.message
            routed.payload = self._payloads.share(payloads.get(key) or routed.payload)
            delivery.message.payload = routed.payload
            if delivery.shared_filter:
                note_position(routed, int(items[Kind.SOURCE].get(POSITION_KEY_PREFIX + key, 0)))
            session.reserve_delivery(delivery)
            if delivery.packet_id:
                session.ensure_inflight().restore(delivery)
            else:
                session.ensure_backlog().enqueue(delivery)
        for key, value in items[Kind.HELD].items():
            packet_id, unique_id = key.split()
            message = decode_message(value, clock_offset)
            recorder.held_ids[int(packet_id)] = unique_id
            session.add_held(int(packet_id), message)
        rules = items[Kind.SOURCE].get(RULES_KEY) if head.has_rules else None
        if rules and restore_grant(core, session, rules):
            recorder.rules = rules
        if recheck := items[Kind.SOURCE].get(RECHECK_KEY):
            recorder.recheck = recheck
            restore_recheck(session, recheck)
        if head.spill:
            self._writer.pager.open(session, head.spill)
        if source := items[Kind.SOURCE].get(""):
            recorder.encode_source = lambda: source
        recorder.attach(session)
        session.state_recorder = recorder
        return session
