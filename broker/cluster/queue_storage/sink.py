"""Acknowledge a publish to a queue or stream once NATS has stored it."""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Mapping
from functools import partial

from broker.cluster.queue_storage.appends import SharedAppend
from broker.cluster.queue_storage.registry import SharedLogs
from broker.cluster.streams import name_hash
from broker.core.receipt import Receipt
from broker.core.source import Source
from broker.core.state import Core
from broker.errors import Conflict
from broker.hook.base import Hold
from broker.packet.message import Message
from broker.queues.policy import QueuePolicy
from broker.queues.sink import LogSink, position_properties
from broker.queues.storage import Append
from broker.queues.waiting_jobs import WaitingJobs
from broker.session.session import Session

MAX_INHERITED_RELEASES = 100_000


class SharedSink(LogSink):
    _logs: SharedLogs

    retries_release = False

    def __init__(
        self,
        core: Core,
        logs: SharedLogs,
        waiting_jobs: WaitingJobs,
        policies: Mapping[str, QueuePolicy],
        has_queues: bool,
    ) -> None:
        super().__init__(core, logs, waiting_jobs, policies, has_queues)
        self._inherited: OrderedDict[str, bool] = OrderedDict()  # release IDs
        self.unstored_wills: dict[str, asyncio.Future[None]] = {}  # by ClientID

    def inherit(self, session: Session) -> None:
        """Note the QoS 2 messages that the session's former node may have appended before it failed."""
        directory = self._core.sessions.directory
        for packet_id, message in session.inflight.held.items():
            if self.handles(message.topic_name):
                self._inherited[directory.held_id(session, packet_id)] = True
                if len(self._inherited) > MAX_INHERITED_RELEASES:
                    self._inherited.popitem(last=False)

    def write_run(self, source: Source, messages: list[Message]) -> None:
        return None

    def make_receipt(self, source: Source, message: Message, append: Append) -> Receipt:
        assert isinstance(append, SharedAppend)
        stored = append.done
        directory = self._core.sessions.directory
        if append.owned and source.origin == "client" and source.session is not None:  # at PUBREL
            if release_id := directory.release_id(source.session, message):
                append.release_key = bytes.fromhex(name_hash(release_id))
                append.may_be_stored = self._inherited.pop(release_id, False)
            stored = asyncio.get_running_loop().create_future()
            append.done.add_done_callback(partial(self._finish_release, source, message, stored))
        elif not message.qos or source.origin == "will":
            stored.add_done_callback(partial(self._count_failure, source, message))
        if source.origin == "will":
            self.unstored_wills[source.client_id] = stored
            stored.add_done_callback(lambda _: self.unstored_wills.pop(source.client_id, None))
        pairs: list[tuple[str, str]] = []  # the acknowledgement is encoded when its hold ends
        append.on_commit = lambda done: pairs.extend(position_properties(done)["user_property"])
        hold = Hold(stored, stored if self._logs.appender.is_congested else None)
        return Receipt(True, 0, hold, {"user_property": pairs})

    def _finish_release(
        self, source: Source, message: Message, result: asyncio.Future[None], done: asyncio.Future[None]
    ) -> None:
        error = done.exception()
        if isinstance(error, Conflict):  # PUBCOMP has no failure code
            self._core.publishing.report_refusal(source, message, error)
        elif error is not None:
            result.set_exception(error)
            return
        result.set_result(None)

    def _count_failure(self, source: Source, message: Message, done: asyncio.Future[None]) -> None:
        if done.exception() is not None:
            self._core.publishing.report_unstored(source, message, done.exception())
