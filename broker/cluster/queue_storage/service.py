"""The queue service of a cluster node."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from broker.cluster.node import Node
from broker.cluster.queue_storage.access import store_errors
from broker.cluster.queue_storage.attempts import SharedAttempts
from broker.cluster.queue_storage.membership import SharedMembership
from broker.cluster.queue_storage.registry import SharedLogs
from broker.cluster.queue_storage.sink import SharedSink
from broker.errors import BrokerError
from broker.packet.message import Message
from broker.queues.consumer import ConsumerContext
from broker.queues.service import QueueService
from broker.queues.session_feed import SessionFeed
from broker.queues.sink import ProgramAppend
from broker.queues.storage.session_states import RestoredState, SessionStates
from broker.session.directory import SessionDirectory
from broker.session.session import Session


class SharedSessionStates(SessionStates):
    """Keeps each state in the record of its MQTT session, so that it moves with the session."""

    has_parts = False

    def __init__(self, directory: SessionDirectory) -> None:
        self._directory = directory

    def take_restored(self) -> dict[str, RestoredState]:
        return {}

    def save(self, key: str, encode: Callable[[], bytes], urgent: bool = False) -> None:
        self._directory.save_source(key, encode, urgent)

    def save_part(self, key: str, part: str, encode: Callable[[], bytes] | None) -> None:
        """Do nothing, because a session's record has one value for all its subscriptions."""

    def delete(self, key: str) -> None:
        self._directory.save_source(key, None)


class SharedQueueService(QueueService):
    logs: SharedLogs
    membership: SharedMembership
    _sink: SharedSink

    def __init__(self, node: Node) -> None:
        self._node = node
        super().__init__(node.core)

    def make_logs(self) -> SharedLogs:
        return SharedLogs(self._node)

    def make_attempts(self) -> SharedAttempts:
        return SharedAttempts(self._node)

    def make_membership(self, context: ConsumerContext) -> SharedMembership:
        return SharedMembership(context, self.policies, self._node)

    def make_sink(self) -> SharedSink:
        return SharedSink(self.core, self.logs, self.waiting_jobs, self.policies, self.has_queues)

    async def load(self) -> None:
        directory = self.core.sessions.directory
        if directory.is_shared:
            self.logs.session_states = SharedSessionStates(directory)
            directory.restore_source = self._restore_session
            directory.resume_source = self._resume_session
            directory.flush_source = self._flush_session
        await super().load()

    async def _restore_session(self, session: Session, stored: bytes) -> None:
        self._sink.inherit(session)
        if stored:
            await self.logs.catch_up()
            await self._provider.restore_feed(session, RestoredState(stored))
            if isinstance(feed := session.optional.source, SessionFeed):
                feed.save()

    async def _resume_session(self, session: Session) -> None:
        feed = session.optional.source
        if isinstance(feed, SessionFeed) and feed.members:
            members = [member for member in feed.members.values() if not member.is_draining]
            await self.membership.resume(feed, members, may_take_over=True)

    async def _flush_session(self, client_id: str) -> None:
        if will := self._sink.unstored_wills.get(client_id):  # the session's record must keep it until then
            await asyncio.wait([will])
        await self.logs.clients.save(client_id)

    def check_usable(self, needs_queues: bool) -> None:
        super().check_usable(needs_queues)
        if self.loop is None:
            raise BrokerError("this node has not joined the cluster: start the broker first")

    async def publish(self, source: ProgramAppend, message: Message) -> None:
        with store_errors():
            await super().publish(source, message)

    async def sync(self, log_name: str) -> None:
        await self.logs.clients.sync()
