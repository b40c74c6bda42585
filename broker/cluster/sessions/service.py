"""Connects the MQTT front end and the node's life cycle to the session records."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager
from typing import Any

from broker.cluster.device_events import SharedDeviceEvents
from broker.cluster.errors import Fenced
from broker.cluster.node import Node
from broker.cluster.sessions.adoption import Adoption
from broker.cluster.sessions.balancing import balance_sessions
from broker.cluster.sessions.claims import Claims
from broker.cluster.sessions.late_wills import LateWills
from broker.cluster.sessions.recorder import Recorder
from broker.cluster.sessions.writer import RecordWriter
from broker.core.service import Problem, Service
from broker.errors import MqttError, ReasonCode, ServerShuttingDown
from broker.hook.validation import future_error
from broker.mqtt.state import MqttState
from broker.packet.message import Message
from broker.runtime.timing import sleep
from broker.session.attempts import Attempt
from broker.session.directory import SessionDirectory
from broker.session.session import Session
from broker.store.budget import SMALL_MESSAGE_BYTES

log = logging.getLogger("broker.cluster")

STOP_TIMEOUT_SECONDS = 5.0
EMPTY_RECORD_BYTES = 512
ANNOUNCEMENT_SECONDS = 0.5  # for which a SUBSCRIBE may hold up its client's later packets


class ClusterSessions(Service, SessionDirectory):
    """`SessionDirectory` documents the methods. This service stops after the MQTT server."""

    is_shared = True

    def __init__(self, core: MqttState, node: Node, events: SharedDeviceEvents) -> None:
        SessionDirectory.__init__(self)
        self._node = node
        self._events = events
        self.restore_source: Callable[[Session, bytes], Awaitable[None]] = _do_nothing
        self.resume_source: Callable[[Session], Awaitable[None]] = _do_nothing
        self.flush_source: Callable[[str], Awaitable[None]] = _do_nothing
        self._writer = RecordWriter(core, node, lambda client_id: self.flush_source(client_id))
        self._claims = Claims(
            node, self._writer, events, lambda session, data: self.restore_source(session, data)
        )
        self._late_wills = LateWills(node)
        self._tasks: list[asyncio.Task[Any]] = []
        self._node_died = asyncio.Event()
        self._late_announcement: asyncio.Future[Any] | None = None
        core.sessions.directory = self
        core.sessions.context.cluster_limit = _backlog_limit
        core.sessions.context.is_cluster_short = lambda: node.quota.is_short
        core.sessions.context.pager = self._writer.pager
        core.sessions.context.must_spill = self._writer.pager.is_due
        node.log.must_wait = self._writer.is_behind
        node.members.on_dead.append(lambda _: self._node_died.set())
        node.on_fence.append(lambda: self._forget_all(Fenced()))
        node.on_rejoin.append(self.start)
        events.on_offline = self._store_event_first

    # ---- the life cycle

    async def start(self) -> None:
        node = self._node
        self._node_died = asyncio.Event()
        self._tasks = [
            node.spawn(self._run_checkpoints()),
            node.spawn(self._claims.refuse_during_outages()),
            node.spawn(Adoption(node, self._claims, self._node_died).run()),
            node.spawn(self._writer.payloads.release_memory_forever()),
            node.spawn(self._writer.payloads.sweep_forever()),
            node.spawn(self._writer.damaged.expire_forever()),
            node.spawn(balance_sessions(node, self._claims)),
        ]

    async def stop(self) -> None:
        self._claims.takes_offers = False
        tasks = [*self._tasks, *self._claims.cancel()]
        while tasks := [task for task in tasks if task.cancel()]:  # nats-py can swallow a cancellation
            await asyncio.wait(tasks, timeout=0.1)
        try:
            self._node.check_available()
            self._node.groups.is_stopping = True
            for recorder in self._writer.owned.values():
                if recorder.is_group_member:  # its next owner must not replay what was passed on
                    self._writer.save_now(recorder)
            async with asyncio.timeout(STOP_TIMEOUT_SECONDS):
                await self._writer.checkpoint()
        except (MqttError, TimeoutError):
            log.warning("stopped without saving all sessions; they will continue from the last checkpoint")
        finally:
            self._forget_all(ServerShuttingDown("the broker is shutting down"))

    def problems(self) -> Iterator[Problem]:
        return self._writer.damaged.problems()

    async def _run_checkpoints(self) -> None:
        while True:
            await sleep(self._node.settings.checkpoint_interval)
            await self._writer.checkpoint()
            self._writer.pager.retry_reads()

    def _forget_all(self, error: MqttError) -> None:
        for task in self._tasks:
            task.cancel()
        self._claims.cancel()
        for recorder in tuple(self._writer.owned.values()):
            self._writer.forget(recorder, error)

    # ---- CONNECT

    @property
    def maximum_packet_size(self) -> int:
        return self._node.maximum_packet_size

    def check_available(self) -> None:
        self._node.check_available()

    @asynccontextmanager
    async def claim(self, client_id: str, attempt: Attempt) -> AsyncIterator[None]:
        writer = self._writer
        writer.connecting.add(client_id)
        try:
            await self._claims.claim(client_id, attempt)
            yield
        except Fenced as error:
            raise MqttError(str(error), ReasonCode.SERVER_UNAVAILABLE) from None
        finally:
            writer.connecting.discard(client_id)
            if client_id in writer.owned:
                writer.save_now(writer.owned[client_id])

    async def has_persistent_session(self, client_id: str) -> bool:
        return await self._claims.has_persistent_session(client_id)

    def has_moved_since(self, client_id: str, moment: float) -> bool:
        recorder = self._writer.owned.get(client_id)
        return recorder is not None and recorder.arrived_at > moment

    def attach_recorder(self, session: Session) -> None:
        recorder = self._writer.owned.get(session.client_id)
        try:
            if recorder is None:
                raise MqttError("another node has claimed the session", ReasonCode.SERVER_UNAVAILABLE)
            if not recorder.head.version:  # a new session
                size = EMPTY_RECORD_BYTES + 2 * len(session.client_id) + len(session.user_name or "")
                will_bytes = 0 if session.will is None else session.will.message.size
                if session.expiry_interval or will_bytes > SMALL_MESSAGE_BYTES:
                    self._node.quota.check_live(size + will_bytes)
                    self._node.quota.count(size)
        except MqttError as error:
            self._writer.discard_session(session, error)
            raise
        recorder.attach(session)

    def save_login_rules(self, client_id: str, rules: bytes) -> None:
        if recorder := self._writer.owned.get(client_id):
            recorder.save_rules(rules)

    def save_recheck(self, client_id: str, recheck: bytes) -> None:
        if recorder := self._writer.owned.get(client_id):
            recorder.save_recheck(recheck)

    def _store_event_first(self, client_id: str) -> None:
        """Hold back the save that shows the connection's end, after which any node may admit the client."""
        if recorder := self._writer.owned.get(client_id):
            recorder.prerequisites.append(self._node.spawn(self._node.flush()))

    # ---- SUBSCRIBE

    async def route_earlier_messages(self) -> None:
        await sleep(0)  # makes the caller create a task, which timeouts need
        await self._node.log.flush()
        await self._node.log.catch_up(is_reply=True)

    async def before_subscribe(self, session: Session, is_shared: bool) -> None:
        await self.route_earlier_messages()
        self._node.log.early_subscriptions.expect(session)
        if is_shared:  # other members get its messages if this node dies, even if it is not kept
            session.state_recorder = session.recorder

    def refresh_retained(self) -> asyncio.Future[None]:
        task = self._node.spawn(self._node.log.catch_up(is_reply=True))
        self._writer.batches.add(task)
        return task

    async def sync_groups(self) -> None:
        await self._node.groups.settle()

    async def announce_subscriptions(self, client_id: str, is_shared: bool) -> asyncio.Future[Any] | None:
        streams_known = self._node.background_syncs.get(client_id)
        events_known = self._events.announce_first_subscriber()
        if streams_known is None and events_known is None and not is_shared:
            return None

        async def announce() -> None:
            if is_shared:
                await self._node.groups.wait_until_known()
            for known in filter(None, (streams_known, events_known)):
                await asyncio.shield(known)

        announced = self._node.spawn(announce())
        if self._late_announcement is None or self._late_announcement.done():
            await asyncio.wait([announced], timeout=ANNOUNCEMENT_SECONDS)
            if announced.done() and future_error(announced) is None:
                return None
            self._late_announcement = announced
        return announced

    # ---- publishing once

    async def confirm_owner(self, session: Session) -> None:
        recorder = session.recorder
        is_just_claimed = session.client_id in self._writer.connecting
        if isinstance(recorder, Recorder) and not is_just_claimed:
            await recorder.confirm()

    async def revise_will(self, session: Session, will: Message) -> Message | None:
        recorder = session.recorder
        if isinstance(recorder, Recorder) and recorder.lost_at is not None:
            return await self._late_wills.revise(session, will, recorder.lost_at)
        return will

    def will_id(self, session: Session) -> str:
        recorder = session.recorder
        return f"will-{recorder.head.will_id}" if isinstance(recorder, Recorder) else ""

    def held_id(self, session: Session, packet_id: int) -> str:
        recorder = session.recorder
        unique_id = recorder.held_ids.get(packet_id) if isinstance(recorder, Recorder) else None
        return f"q2-{unique_id}" if unique_id else ""

    @property
    def cluster_identity(self) -> str:
        return self._writer.rewind.id or "cluster"

    def is_held_in_doubt(self, session: Session, packet_id: int) -> bool:
        recorder = session.recorder
        unique_id = recorder.held_ids.get(packet_id) if isinstance(recorder, Recorder) else None
        return unique_id is not None and self._writer.rewind.is_in_doubt(unique_id)

    def release_id(self, session: Session, message: Message) -> str:
        for packet_id, held in session.inflight.held.items():  # clients release the oldest first
            if held is message:
                return self.held_id(session, packet_id)
        return ""

    def save_after(self, session: Session, stored: asyncio.Future[None]) -> None:
        if isinstance(session.recorder, Recorder):
            session.recorder.prerequisites.append(stored)

    # ---- queues and streams

    def save_source(self, client_id: str, encode: Callable[[], bytes] | None, urgent: bool = False) -> None:
        recorder = self._writer.owned.get(client_id) or self._writer.loading.get(client_id)
        if recorder is not None:
            recorder.save_source(encode if recorder.is_persistent else None)
            if urgent and recorder.is_persistent:
                self._writer.save_now(recorder)


def _backlog_limit(recorder: object, is_connected: bool, message: Message | None) -> int:
    assert isinstance(recorder, Recorder)
    return recorder.backlog_limit(is_connected, message)


async def _do_nothing(*arguments: object) -> None:
    """Stand in for the callbacks of queues and streams."""
