"""The registrations, leases and cursors of a broker that is not part of a cluster."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from contextlib import ExitStack

from broker.errors import SessionActive
from broker.queues.consumer import BaseConsumer, Consumer, ConsumerContext, Member
from broker.queues.expiry import TransientClients
from broker.queues.feed import Feed
from broker.queues.membership import Membership, client_name, start_offset
from broker.queues.names import OLDEST, ReadOptions
from broker.queues.policy import QueuePolicy
from broker.queues.storage import Cursor, Lease, QueueClient
from broker.queues.storage.handler_cursor import HandlerCursor


class StandaloneMembership(Membership):
    """Changes clients and cursors in memory at once, and leaves it to the journal to store them."""

    def __init__(self, context: ConsumerContext, policies: Mapping[str, QueuePolicy]) -> None:
        super().__init__(context, policies)
        self._transient = TransientClients(context.core, context.logs.clients)
        self._lease_users: Counter[Lease] = Counter()

    # ---- registrations

    async def register(self, name: str, persistent: bool, user_name: str | None) -> QueueClient:
        client = self._logs.clients.register(name, persistent, user_name)
        await self._logs.sync()
        return client

    def update_registration(self, feed: Feed) -> None:
        lease = self._logs.leases.get(feed.client_id)
        if lease is not None and lease.holder is feed:
            self._logs.clients.register(feed.client_id, bool(feed.registration().persistent))

    async def unregister(self, name: str) -> bool:
        existed = self._logs.clients.unregister(name)
        await self._logs.sync()
        return existed

    async def forget(self, name: str, log_name: str) -> bool:
        client = self._logs.clients.get(name)
        if client is None or log_name not in client.cursors:
            return False
        lease = self._logs.leases.get(name)
        if lease is not None and client.cursors[log_name] in self._consumers:
            raise SessionActive(lease.node, lease.connected_at)
        self._logs.clients.delete_cursor(client, log_name)
        await self._logs.sync()
        return True

    async def expire_transient(self) -> None:
        self._transient.expire({lease.name for lease in self._logs.leases})

    # ---- leases and cursors

    def check_lease(self, feed: Feed) -> None:
        lease = self._logs.leases.get(feed.client_id)
        if lease is not None and lease.holder is not feed:
            raise SessionActive(lease.node, lease.connected_at)

    def open_queue_cursor(self, feed: Feed, member: Member, options: ReadOptions, undo: ExitStack) -> Cursor:
        log = self._open_log(member.target.log_name, undo)
        clients = self._logs.clients
        name = client_name(member)
        persistent, user_name = self._registration(feed, member.target)
        known = clients.get(name)
        was_persistent = known is not None and known.persistent
        client = clients.register(name, was_persistent if persistent is None else persistent, user_name)
        if known is None:
            undo.callback(clients.unregister, name)
        else:
            undo.callback(clients.register, name, was_persistent)
            if self._has_other_owner(feed, member, known.user_name):  # who can no longer log in
                undo.callback(clients.transfer, known, known.user_name)
                clients.transfer(known, user_name)
        if (cursor := self.registered_cursor(member)) is not None:
            return cursor
        self._context.core.journal.check_writable()
        undo.callback(clients.delete_cursor, client, log.name)
        return clients.open_cursor(client, log, start_offset(log, options.seek or options.start or OLDEST))

    def make_queue_consumer(
        self, feed: Feed, member: Member, cursor: Cursor, policy: QueuePolicy
    ) -> BaseConsumer:
        leases = self._logs.leases
        holder = None if member.target.group else feed
        lease = leases.get(cursor.client_name) or leases.acquire(cursor.client_name, holder)
        self._lease_users[lease] += 1
        if isinstance(cursor, HandlerCursor):
            from broker.queues.handlers.consumer import HandlerConsumer

            return HandlerConsumer(self._context, cursor, lease, policy)
        return Consumer(self._context, cursor, lease, policy, is_stream=False)

    def release_lease(self, consumer: BaseConsumer) -> None:
        lease = consumer.lease
        self._lease_users[lease] -= 1
        if not self._lease_users[lease]:
            del self._lease_users[lease]
            lease.release()
            self._transient.mark_used(lease.name)
