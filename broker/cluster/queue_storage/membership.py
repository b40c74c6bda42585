"""Subscribe in a cluster: `prepare` stores the lease and the cursors, and `join` then only starts reading."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial
from math import inf

from broker.cluster.errors import NoAnswer
from broker.cluster.node import Node
from broker.cluster.queue_storage.access import store_errors, unavailable
from broker.cluster.queue_storage.client_record import ClientRecord, CursorRecord, Holder
from broker.cluster.queue_storage.clients import ActiveClient
from broker.cluster.queue_storage.consumer import SharedConsumer, SharedHandlerConsumer
from broker.cluster.queue_storage.cursors import OpenCursor
from broker.cluster.queue_storage.handler_cursor import SharedHandlerCursor
from broker.cluster.queue_storage.registry import SharedLogs
from broker.errors import MqttError, SessionActive
from broker.queues.consumer import BaseConsumer, ConsumerContext, Member
from broker.queues.feed import Feed
from broker.queues.handlers.names import HANDLER_GROUP
from broker.queues.membership import Membership, client_name, log_seek, start_offset
from broker.queues.names import GROUP, OLDEST, ReadOptions, Target
from broker.queues.policy import QueuePolicy
from broker.queues.session_feed import SessionFeed
from broker.queues.storage import Cursor, Log, QueueClient
from broker.queues.storage.generations import new_generation
from broker.queues.storage.registry import LOGS_PER_STEP
from broker.runtime.timing import sleep

SAVE_COMMAND = "queues-save"
# A lease is given up if `join` has not followed `prepare` by then. A stalled node drops its clients sooner.
RESERVATION_SECONDS = 60.0
RETRY_SECONDS = 1.0

Request = tuple[Member, ReadOptions]


class SharedMembership(Membership):
    _logs: SharedLogs

    def __init__(self, context: ConsumerContext, policies: Mapping[str, QueuePolicy], node: Node) -> None:
        super().__init__(context, policies)
        self._node = node
        self._clients = self._logs.clients
        self._clients.on_lost = self._lease_lost
        self._reserved: set[str] = set()  # the clients that may have reservations
        self._resuming: set[Member] = set()
        self._has_session: dict[str, bool] = {}  # for the clients that `expire_transient` has seen
        node.on_command(SAVE_COMMAND, self._answer_save)

    def has_workers(self, log_name: str) -> bool:
        if super().has_workers(log_name):
            return True
        holders = self._clients.record(GROUP + HANDLER_GROUP).holders
        return any(
            log_name in each.log_names for node_id, each in holders.items() if node_id != self._node.id
        )

    # ---- registrations

    async def register(self, name: str, persistent: bool, user_name: str | None) -> QueueClient:
        clients = self._clients
        await self._logs.refresh()
        record = await clients.update(
            name, lambda record: clients.define(name, record, persistent, user_name)
        )
        return clients.snapshot(name, record)

    def update_registration(self, feed: Feed) -> None:
        async def register(persistent: bool) -> None:
            with suppress(MqttError):
                await self.register(feed.client_id, persistent, None)

        active = self._clients.active.get(feed.client_id)
        if active is not None and active.lease.holder is feed:
            self._node.spawn(register(bool(feed.registration().persistent)))

    async def unregister(self, name: str) -> bool:
        def delete(record: ClientRecord) -> None:
            _refuse_if_any(record.holders.values())
            record.defined_at = None

        await self._logs.refresh()
        await self._ask_holders_to_save(name)
        existed = self._clients.get(name) is not None
        await self._clients.update(name, delete)
        return existed

    async def forget(self, name: str, log_name: str) -> bool:
        def delete(record: ClientRecord) -> None:
            _refuse_if_any(holder for holder in record.holders.values() if log_name in holder.log_names)
            record.cursors.pop(log_name, None)

        await self._logs.refresh()
        await self._ask_holders_to_save(name)
        existed = log_name in self._clients.record(name).cursors
        await self._clients.update(name, delete)
        return existed

    async def expire_transient(self) -> None:
        """Every subscription and its end change the client's record, so an unchanged one is idle."""
        core = self._context.core
        deadline = core.store_time.now() - core.config.queues.transient_retention

        def has_expired(name: str, record: ClientRecord) -> bool:
            is_kept = record.persistent or record.holders or name.startswith(GROUP)
            return not is_kept and self._clients.changed_at.get(name, inf) < deadline

        def delete(name: str, record: ClientRecord) -> None:
            if has_expired(name, record):
                record.defined_at = None

        has_session: dict[str, bool] = {}
        with suppress(MqttError), store_errors():
            for count, name in enumerate(self._clients.names(), 1):
                if not name.startswith(GROUP):
                    has_session[name] = await core.sessions.directory.has_persistent_session(name)
                    if not has_session[name] and has_expired(name, self._clients.record(name)):
                        await self._clients.update(name, partial(delete, name))
                if count % LOGS_PER_STEP == 0:
                    await sleep(0)
            self._has_session = has_session

    def has_remote_session(self, client: QueueClient) -> bool:
        return self._has_session.get(client.name, client.persistent)

    # ---- taking leases

    async def prepare(self, feed: Feed, targets: Sequence[Target], options: ReadOptions) -> list[ReadOptions]:
        await self._logs.catch_up()
        resolved = await super().prepare(feed, targets, options)
        members = [Member(target, feed.client_id, feed.wake) for target in targets]
        requests = list(zip(members, resolved, strict=True))
        await self._open(feed, requests, may_take_over=True)
        for member, each in requests:
            if each.seek is not None and (log := self._logs.get(member.target.log_name)):
                log_seek(member, start_offset(log, each.seek))
        return [each if member.target.is_stream else replace(each, seek=None) for member, each in requests]

    async def resume(self, feed: Feed, members: Iterable[Member], may_take_over: bool) -> None:
        """Prepare accepted subscriptions for `rejoin`. Those that are refused will wait."""
        with suppress(MqttError):
            await self._logs.catch_up()
            requests = [(member, ReadOptions()) for member in members if self._may_resume(member)]
            await self._open(feed, requests, may_take_over)

    async def _open(self, feed: Feed, requests: list[Request], may_take_over: bool) -> None:
        by_client: dict[str, list[Request]] = {}
        for member, options in requests:
            self._check_client(feed, member)
            self._check_position(member, options)
            if not member.target.is_stream:
                by_client.setdefault(client_name(member), []).append((member, options))
        if feed.client_id in by_client:
            await self._ask_holders_to_save(feed.client_id)
        for name, own in by_client.items():  # a trial run, so that a refusal defines no queue
            await self._clients.save(name)
            self._grant(feed, own[0][0], self._clients.record(name), may_take_over)
        log_names = [member.target.log_name for member, _ in requests]
        self._logs.check_define(log_names)
        for log_name in log_names:
            await self._logs.define(log_name, feed.client_id if isinstance(feed, SessionFeed) else None)
        for name, own in by_client.items():
            await self._lease(feed, name, own, may_take_over)

    async def _ask_holders_to_save(self, name: str) -> None:
        """Wait for the last write of a session that has just ended on another node."""
        for node_id in self._clients.record(name).holders.keys() - {self._node.id}:
            with store_errors(), suppress(NoAnswer):
                await self._node.ask(node_id, SAVE_COMMAND, name.encode())
                await self._logs.catch_up()

    async def _answer_save(self, name: bytes) -> bytes:
        await self._clients.save(name.decode())
        return b""

    async def _lease(self, feed: Feed, name: str, requests: list[Request], may_take_over: bool) -> None:
        logs = [self._logs.open(member.target.log_name) for member, _ in requests]

        def change(record: ClientRecord) -> None:
            self._check_client(feed, requests[0][0])  # another user may have registered the name meanwhile
            for log, (member, options) in zip(logs, requests, strict=True):
                self._grant(feed, member, record, may_take_over)
                cursor = _place_cursor(record, log, options)
                if member.target.group and self._node.id not in cursor.turns:
                    cursor.turns.insert(0, self._node.id)

        await self._clients.update(name, change)
        self._clients.activate(name, feed, logs, self._context.core.clock() + RESERVATION_SECONDS)
        self._reserved.add(name)

    def _grant(self, feed: Feed, member: Member, record: ClientRecord, may_take_over: bool) -> None:
        """Register the client in *record* and make this node a holder, or raise MqttError."""
        name = client_name(member)
        is_mqtt = isinstance(feed, SessionFeed)
        own_id = self._node.id
        if not member.target.group:
            active = self._clients.active.get(name)
            is_other_feed = bool(active and active.lease.holder is not feed and _is_reading(active))
            for node_id, holder in tuple(record.holders.items()):
                # The ClientID has one MQTT session in the cluster, so an earlier one has ended.
                is_takeover = may_take_over and is_mqtt and holder.is_mqtt
                if not is_takeover and (node_id != own_id or is_other_feed):
                    raise SessionActive(holder.node_name, holder.connected_at)
                if node_id != own_id:
                    del record.holders[node_id]
        persistent, user_name = self._registration(feed, member.target)
        self._clients.define(name, record, persistent, user_name)
        if self._has_other_owner(feed, member, record.user_name):  # who can no longer log in
            record.user_name = user_name
        own = record.holders.setdefault(
            own_id, Holder(self._node.name, self._context.core.store_time.now(), is_mqtt, [])
        )
        if member.target.log_name not in own.log_names:
            own.log_names.append(member.target.log_name)

    # ---- joining

    def check_lease(self, feed: Feed) -> None:
        """Do nothing, because `_grant` checks the lease in the stored record."""

    def open_queue_cursor(self, feed: Feed, member: Member, options: ReadOptions, undo: ExitStack) -> Cursor:
        active = self._clients.active.get(client_name(member))
        if active is not None and (member.target.group or active.lease.holder is feed):
            cursor = active.cursors.get(member.target.log_name)
            if cursor is not None and cursor.is_open and not cursor.log.deleted:
                return cursor
        raise unavailable("the lease ended before the subscription could begin")

    def join(self, feed: Feed, requests: Sequence[Request]) -> None:
        super().join(feed, requests)
        for member, _ in requests:
            if isinstance(member.cursor, OpenCursor):
                member.cursor.reservations.pop(feed, None)

    def make_queue_consumer(
        self, feed: Feed, member: Member, cursor: Cursor, policy: QueuePolicy
    ) -> BaseConsumer:
        assert isinstance(cursor, OpenCursor)
        lease = self._clients.active[cursor.client_name].lease
        if isinstance(cursor, SharedHandlerCursor):
            cursor.consumer = SharedHandlerConsumer(self._context, cursor, lease, policy)
            return cursor.consumer
        cursor.consumer = SharedConsumer(self._context, cursor, lease, policy, is_stream=False)
        return cursor.consumer

    def rejoin(self, feed: Feed, member: Member) -> None:
        super().rejoin(feed, member)
        is_due = member in self._waiting and member not in self._resuming
        if is_due and self._may_resume(member) and self._node.is_available:
            self._resuming.add(member)
            task = self._node.spawn(self._resume_waiting(feed, member))
            task.add_done_callback(lambda _: self._resuming.discard(member))

    async def _resume_waiting(self, feed: Feed, member: Member) -> None:
        await self.resume(feed, [member], may_take_over=False)
        self._retry(member)
        if member in self._waiting:
            await sleep(RETRY_SECONDS)

    # ---- leaving

    def release_lease(self, consumer: BaseConsumer) -> None:
        cursor = consumer.cursor
        assert isinstance(cursor, OpenCursor)
        cursor.consumer = None
        self._clients.save_soon(cursor.client_name, 0)

    def _lease_lost(self, active: ActiveClient) -> None:
        feeds = set()
        for log_name, cursor in active.cursors.items():
            for member in tuple(cursor.consumer.members) if cursor.consumer else ():
                self._leave_consumer(member)
                self._waiting[member] = self._feeds[log_name][member]
                feeds.add(self._waiting[member])
        for feed in feeds:
            feed.lease_lost()

    def sweep(self, now: float) -> None:
        super().sweep(now)
        names, self._reserved = self._reserved, set()
        for name in names & self._clients.active.keys():
            for cursor in self._clients.active[name].cursors.values():
                cursor.reservations = {feed: due for feed, due in cursor.reservations.items() if due > now}
                if cursor.reservations:
                    self._reserved.add(name)
                if cursor.consumer is not None:
                    cursor.consumer.wake()
                elif not cursor.is_open:
                    self._clients.save_soon(name, 0)


def _place_cursor(record: ClientRecord, log: Log, options: ReadOptions) -> CursorRecord:
    known = record.cursors.get(log.name)
    if known is not None and known.epoch == log.stored_epoch and options.seek is None:
        return known
    start = max(1, start_offset(log, options.seek or options.start or OLDEST))
    turns = known.turns if known else []
    record.cursors[log.name] = CursorRecord(log.stored_epoch, start - 1, start, new_generation(start), turns)
    return record.cursors[log.name]


def _is_reading(active: ActiveClient) -> bool:
    return any(cursor.is_open for cursor in active.cursors.values())


def _refuse_if_any(holders: Iterable[Holder]) -> None:
    for holder in holders:
        raise SessionActive(holder.node_name, holder.connected_at)
