"""Connect subscriptions to consumers: registration, leases and start positions."""

from __future__ import annotations

import asyncio
import logging
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial

from broker.errors import MqttError, NotAuthorized
from broker.hook.answers import ALLOWED
from broker.queues.consumer import BaseConsumer, Consumer, ConsumerContext, Member
from broker.queues.feed import PROGRAM, Feed
from broker.queues.handlers.names import handler_filter
from broker.queues.names import (
    GROUP,
    NEWEST,
    OLDEST,
    QUEUE,
    InvalidOption,
    ReadOptions,
    Start,
    Target,
    refusal,
)
from broker.queues.overdue import check_members
from broker.queues.policy import DEFAULT_POLICY, QueuePolicy
from broker.queues.storage import Cursor, Leases, Log, QueueClient
from broker.runtime.diagnostics import quote
from broker.runtime.extension import replaceable

logger = logging.getLogger("broker.queues")


class Membership(ABC):
    """Owns every consumer, and holds a client's lease while one of its cursors has a consumer.

    A subclass decides where clients, leases and cursors are kept: `StandaloneMembership`, or the cluster's.
    """

    def __init__(self, context: ConsumerContext, policies: Mapping[str, QueuePolicy]) -> None:
        self._context = context
        self._logs = context.logs
        self._policies = policies
        context.logs.clients.is_expected_back = self.is_expected_back
        self._consumers: dict[Cursor, BaseConsumer] = {}
        self._feeds: dict[str, dict[Member, Feed]] = {}  # of the connected members, by log name
        self._waiting: dict[Member, Feed] = {}  # connected members without a consumer
        # Each stream cursor belongs to one subscription, so one lease that never ends serves them all.
        self._stream_lease = Leases("").acquire("")
        context.core.router.on_permission_change.append(self._apply_permissions)

    def _apply_permissions(self) -> None:
        for feeds in self._feeds.values():
            for member, feed in feeds.items():
                member.waits_for_hook = False
                self._check_group(feed, member)
        for consumer in self._consumers.values():
            consumer.wake()

    def _check_group(self, feed: Feed, member: Member) -> None:
        """Ask whether *member* may take part in its group. It gets no jobs until the hooks allow that."""
        answer = feed.may_join(member.target)
        was_barred = member.is_barred
        member.is_barred = answer is not ALLOWED
        if answer.is_temporary:
            self._context.core.router.retries.add((feed, member), partial(self._check_again, feed, member))
        elif member.is_barred and not was_barred:
            text = "client %s gets no more jobs, because it may no longer be in group %s"
            names = (quote(member.client_id), quote(member.target.group))
            self._context.warnings.log(logging.WARNING, "barred", member.client_id, text, *names)

    def _check_again(self, feed: Feed, member: Member) -> None:
        if member.consumer is not None:
            self._check_group(feed, member)
            member.resume()

    def members_of(self, log_name: str) -> list[Member]:
        """Return the subscriptions to a log that are connected to this node."""
        return list(self._feeds.get(log_name, ()))

    @replaceable
    def has_workers(self, log_name: str) -> bool:
        """Return True if a worker reads the queue of a handler, on any node."""
        return log_name in self._feeds

    # ---- registrations

    @abstractmethod
    async def register(self, name: str, persistent: bool, user_name: str | None) -> QueueClient:
        """Create or update a queue client, and wait until that is stored. Raise MqttError."""

    @abstractmethod
    def update_registration(self, feed: Feed) -> None:
        """Apply `persistent` of a resumed session, which need not subscribe again. Raise MqttError."""

    @abstractmethod
    async def unregister(self, name: str) -> bool:
        """Delete a client and its cursors. Return False if there is none. Raise SessionActive if it reads."""

    @abstractmethod
    async def forget(self, name: str, log_name: str) -> bool:
        """Delete one cursor. Return False if there is none. Raise SessionActive if it is in use."""

    @abstractmethod
    async def expire_transient(self) -> None:
        """Delete the transient clients that have no session and were idle for `transient_retention`."""

    # ---- the leases and cursors of queues; a stream's cursor is neither leased nor stored

    @abstractmethod
    def check_lease(self, feed: Feed) -> None:
        """Raise SessionActive if it is known without waiting that another feed holds the client's lease."""

    @abstractmethod
    def open_queue_cursor(self, feed: Feed, member: Member, options: ReadOptions, undo: ExitStack) -> Cursor:
        """Return the cursor that *member* will read, or raise MqttError. Add to *undo* what reverts this."""

    @abstractmethod
    def make_queue_consumer(
        self, feed: Feed, member: Member, cursor: Cursor, policy: QueuePolicy
    ) -> BaseConsumer:
        """Return a consumer that holds the lease for a result of `open_queue_cursor`. This must not fail."""

    @abstractmethod
    def release_lease(self, consumer: BaseConsumer) -> None:
        """End a closed consumer's use of its lease. The client's other consumers may still need it."""

    # ---- joining

    @replaceable
    async def prepare(self, feed: Feed, targets: Sequence[Target], options: ReadOptions) -> list[ReadOptions]:
        """Do the part of joining that has to wait. Return each target's options for `join`."""
        return [await self._resolve_times(target.log_name, options) for target in targets]

    async def _resolve_times(self, log_name: str, options: ReadOptions) -> ReadOptions:
        """Replace the times in *options* by offsets. This may read the store."""

        async def resolve(start: Start | None) -> Start | None:
            if start is None or start.time is None:
                return start
            log = self._logs.get(log_name)
            if log is None:
                return OLDEST
            offset = await log.offset_at(start.time)
            # The first deleted offset since then is not known, so `dropped` names them all.
            return Start(offset=1 if log.has_lost_since(start.time) else offset)

        return replace(options, start=await resolve(options.start), seek=await resolve(options.seek))

    @replaceable
    def join(self, feed: Feed, requests: Sequence[tuple[Member, ReadOptions]]) -> None:
        """Start or update all the subscriptions, or raise MqttError and change nothing."""
        for member, options in requests:
            self._check_client(feed, member)
            self._check_position(member, options)
        with ExitStack() as undo:
            cursors = [self._open_cursor(feed, member, options, undo) for member, options in requests]
            undo.pop_all()
        for cursor, (member, options) in zip(cursors, requests, strict=True):
            consumer = self._consumers.get(cursor) or self._start_consumer(feed, member, cursor)
            self._feeds.setdefault(cursor.log.name, {})[member] = feed
            self._waiting.pop(member, None)
            member.in_flight = options.in_flight
            member.requested_ack_wait = options.ack_wait
            member.mark = options.mark
            member.report = options.report or member.report
            member.waits_for_hook = False
            self._check_group(feed, member)
            consumer.add(member)
            seek = options.seek or (options.start if member.target.is_stream else None)
            if seek is not None:
                consumer.seek(start_offset(cursor.log, seek))
                self._logs.clients.flush()
                log_seek(member, cursor.next_offset)

    @replaceable
    def rejoin(self, feed: Feed, member: Member) -> None:
        """Resume an accepted subscription, now or as soon as possible. A deleted queue stays deleted."""
        log_name = member.target.log_name
        self._feeds.setdefault(log_name, {})[member] = feed
        self._waiting[member] = feed
        if self._may_resume(member):
            with suppress(MqttError):  # another session is active, or a limit is reached
                options = ReadOptions(in_flight=member.in_flight, ack_wait=member.requested_ack_wait)
                self.join(feed, [(member, options)])

    def _may_resume(self, member: Member) -> bool:
        log_name = member.target.log_name
        if handler_filter(log_name):  # only its subscription can define it again
            return True
        return log_name in self._logs or member.cursor is None or not log_name.startswith(QUEUE)

    def _check_client(self, feed: Feed, member: Member) -> None:
        if member.target.is_stream or member.target.group:
            return
        if feed.client_id.startswith(GROUP):
            raise refusal(NotAuthorized, f"client names that start with {GROUP} are reserved for groups")
        owner = self._logs.clients.owner_of(feed.client_id, feed.registration().user_name)
        is_reserved = owner == PROGRAM or self._context.core.access.can_log_in(owner)
        if is_reserved and self._has_other_owner(feed, member, owner):
            raise refusal(NotAuthorized, "the queue client belongs to another user")
        self.check_lease(feed)

    def _has_other_owner(self, feed: Feed, member: Member, owner: str | None) -> bool:
        wanted = feed.registration()
        return (
            wanted.check_owner and not member.target.group and (owner or None) != (wanted.user_name or None)
        )

    def _check_position(self, member: Member, options: ReadOptions) -> None:
        log = self._logs.get(member.target.log_name)
        if options.epoch is not None and (log is None or options.epoch != log.epoch):
            text = f"unknown epoch {options.epoch:.60}, current {log.epoch if log else 'none'}"
            raise refusal(InvalidOption, text)
        start = options.seek
        if start is None and (member.target.is_stream or self.registered_cursor(member) is None):
            start = options.start
        newest = log.newest if log else 0
        if start is not None and start.offset is not None and start.offset > newest + 1:
            raise refusal(InvalidOption, f"offset {start.offset} is beyond {newest}")

    def registered_cursor(self, member: Member) -> Cursor | None:
        """Return the cursor that a queue subscription would continue with."""
        cursor = self._logs.clients.get_cursor(client_name(member), member.target.log_name)
        return None if cursor is None or cursor.log.deleted else cursor

    def _open_cursor(self, feed: Feed, member: Member, options: ReadOptions, undo: ExitStack) -> Cursor:
        if not member.target.is_stream:
            return self.open_queue_cursor(feed, member, options, undo)
        log = self._open_log(member.target.log_name, undo)
        if member.cursor is not None and member.cursor.log is log:
            return member.cursor
        return stream_cursor(log, start_offset(log, NEWEST if member.cursor is None else OLDEST))

    def _open_log(self, log_name: str, undo: ExitStack) -> Log:
        if log_name not in self._logs:
            undo.callback(self._logs.delete, log_name)
        return self._logs.open(log_name)

    def is_expected_back(self, name: str) -> bool:
        """Return True if a full queue must keep this client's unread messages.

        Being connected is not enough, or one viewer that hangs could stop the queue's publishers.
        """
        client = self._logs.clients.get(name)
        if client is None:
            return False
        if client.persistent and client.user_name == PROGRAM:
            return True
        session = self._context.core.sessions.get(name)
        return self.has_remote_session(client) if session is None else session.expiry_interval > 0

    @replaceable
    def has_remote_session(self, client: QueueClient) -> bool:
        """Return True if another node has a persistent session for this client."""
        return False

    def _registration(self, feed: Feed, target: Target) -> tuple[bool | None, str | None]:
        """Return `persistent` and the User Name for the client that reads *target*."""
        persistent, user_name, _ = feed.registration()
        if target.group:  # it keeps its place until it is deleted, and no user owns it
            persistent = True
            user_name = None
        if self._policies.get(target.log_name, DEFAULT_POLICY).persistent:
            persistent = True
        return persistent, user_name

    def _start_consumer(self, feed: Feed, member: Member, cursor: Cursor) -> BaseConsumer:
        consumer: BaseConsumer
        if member.target.is_stream:
            consumer = Consumer(self._context, cursor, self._stream_lease, DEFAULT_POLICY, is_stream=True)
        else:
            policy = self._policies.get(cursor.log.name, DEFAULT_POLICY)
            consumer = self.make_queue_consumer(feed, member, cursor, policy)
        self._consumers[cursor] = consumer
        return consumer

    # ---- leaving

    def leave(self, member: Member) -> None:
        """Stop delivering to *member*. Its cursor stays, with the unacknowledged records outstanding."""
        feeds = self._feeds.get(member.target.log_name, {})
        if feeds.pop(member, None) is not None and not feeds:
            del self._feeds[member.target.log_name]
        self._waiting.pop(member, None)
        self._leave_consumer(member)

    def _leave_consumer(self, member: Member) -> None:
        consumer = member.consumer
        if consumer is None:
            return
        consumer.remove(member)
        self._logs.clients.flush()
        if consumer.members:
            return
        consumer.close()
        del self._consumers[consumer.cursor]
        if consumer.lease is not self._stream_lease:
            self.release_lease(consumer)

    # ---- housekeeping

    def log_changed(self, log_name: str) -> None:
        """Suspend the subscriptions of a deleted log, or resume them when it is defined again."""
        for member, feed in self._feeds.get(log_name, {}).items():
            if log_name not in self._logs:
                self._leave_consumer(member)
                self._waiting[member] = feed
            asyncio.get_running_loop().call_soon(self._retry, member)

    def _retry(self, member: Member) -> None:
        if member in self._waiting:
            self.rejoin(self._waiting[member], member)

    @replaceable
    def sweep(self, now: float) -> None:
        """Apply the deadlines that have passed, and try again to resume the waiting members."""
        context = self._context
        for assignment in [each for each, due in context.deadlines.items() if due <= now]:
            assignment.consumer.withdraw([assignment])
        for assignment in [each for each, due in context.delays.items() if due <= now]:
            assignment.consumer.end_hold(assignment)
        for consumer in tuple(context.watched):
            check_members(context, consumer, now)
            consumer.sweep(now)
        for member in tuple(self._waiting):
            self._retry(member)

    def discard_dropped(self) -> None:
        """Free the windows that are occupied by records which retention has deleted."""
        for consumer in self._consumers.values():
            consumer.discard_dropped()


def log_seek(member: Member, offset: int) -> None:
    """Log that a member has moved its group, since that skips or repeats the work of the others."""
    target = member.target
    if target.group:
        text = "client %s moved group %s of %s to offset %d"
        logger.warning(text, quote(member.client_id), quote(target.group), target.log_name, offset)


def stream_cursor(log: Log, start: int) -> Cursor:
    """Return a cursor that is neither registered nor stored."""
    return Cursor(0, "", log, start, lambda cursor: None)


def client_name(member: Member) -> str:
    return GROUP + member.target.group if member.target.group else member.client_id


def start_offset(log: Log, start: Start) -> int:
    if start.offset is not None:
        return start.offset
    return log.newest + 1 if start.newest else log.oldest
