"""Inspects and changes sessions, subscriptions and retained messages, for `Broker` and the admin API."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable
from dataclasses import dataclass
from itertools import chain
from typing import TYPE_CHECKING, TypeVar

from broker.core.bans import Ban
from broker.core.source import PROGRAM, Sender
from broker.embedding.arguments import check_qos, check_text
from broker.errors import TopicNameInvalid
from broker.mqtt.handlers.subscribe import add_subscription, remove_subscription
from broker.mqtt.retained_feed import InitialWork, RetainedFeed
from broker.mqtt.state import MqttState
from broker.operations.device_info import DeviceInfo, describe_device, device_ids
from broker.packet.message import Message, as_message
from broker.packet.packets import SubscribeRequest
from broker.runtime.timing import sleep
from broker.session import owed_feeds
from broker.session.context import NEVER
from broker.session.session import Session
from broker.topic.name import check_topic_filter, check_topic_name, has_wildcard, split_share
from broker.topic.subscription import Subscription

if TYPE_CHECKING:
    from broker.operations.users.account_scope import AccountScope
    from broker.operations.users.accounts import User

T = TypeVar("T")

ITEMS_PER_STEP = 500  # a long listing lets other work run after this many


@dataclass(frozen=True, slots=True, kw_only=True)
class SessionInfo:
    """An MQTT session at the time it was listed.

    Attributes:
        client_id: The ClientID.
        user_name: The User Name of its latest connection.
        connected: Whether its client is connected.
        subscriptions: The number of its subscriptions.
        queued: The number of messages that wait to be sent.
        message_bytes: The size of its queued and unacknowledged messages.
        expiry_interval: The Session Expiry Interval in seconds.
        expires_in: The seconds until it expires, or None if it is connected or never expires.
    """

    client_id: str
    user_name: str | None
    connected: bool
    subscriptions: int
    queued: int
    message_bytes: int
    expiry_interval: int
    expires_in: int | None


@dataclass(frozen=True, slots=True, kw_only=True)
class SubscriptionInfo:
    """A subscription of an MQTT session.

    Attributes:
        client_id: The ClientID of the session.
        topic_filter: The filter as it was granted, including any `$share/` prefix.
        qos: The granted QoS.
        no_local: The No Local option.
        retain_as_published: The Retain As Published option.
    """

    client_id: str
    topic_filter: str
    qos: int
    no_local: bool
    retain_as_published: bool


def describe_session(session: Session, now: float) -> SessionInfo:
    expires_at = session.expires_at
    return SessionInfo(
        client_id=session.client_id,
        user_name=session.user_name,
        connected=session.connected,
        subscriptions=len(session.subscriptions),
        queued=session.queued_count,
        message_bytes=session.backlog_bytes,
        expiry_interval=session.expiry_interval,
        expires_in=None if expires_at == NEVER else max(0, round(expires_at - now)),
    )


def describe_subscription(client_id: str, subscription: Subscription) -> SubscriptionInfo:
    return SubscriptionInfo(
        client_id=client_id,
        topic_filter=subscription.topic_filter,
        qos=int(subscription.qos),
        no_local=subscription.no_local,
        retain_as_published=subscription.retain_as_published,
    )


class Management:
    """Implements the methods of `Broker` with the same names, in the broker's event loop."""

    def __init__(self, core: MqttState) -> None:
        self._core = core

    # ---- sessions

    async def list_sessions(self) -> list[SessionInfo]:
        return [describe_session(session, self._core.clock()) async for session in self._sessions()]

    async def list_subscriptions(self, client_id: str | None) -> list[SubscriptionInfo]:
        if client_id is None:
            return [each async for session in self._sessions() for each in _subscriptions_of(session)]
        session = self._find_session(client_id)
        return [] if session is None else _subscriptions_of(session)

    async def _sessions(self) -> AsyncIterator[Session]:
        """Yield each session that exists now and has not ended when its turn comes."""
        sessions = self._core.sessions
        async for client_id in _in_steps(tuple(sessions.client_ids())):
            if (session := sessions.get(client_id)) is not None:
                yield session

    def _find_session(self, client_id: str) -> Session | None:
        check_text("client_id", client_id)
        return self._core.sessions.get(client_id)

    # ---- devices, users and bans

    async def list_devices(self) -> list[DeviceInfo]:
        found = [describe_device(self._core, each) async for each in _in_steps(list(device_ids(self._core)))]
        return list(filter(None, found))

    async def list_users(self, accounts: AccountScope) -> list[User]:
        found = [accounts.find_user(each) async for each in _in_steps(list(accounts.user_names()))]
        return list(filter(None, found))

    async def list_bans(self) -> list[Ban]:
        bans = self._core.access.bans
        return list(filter(None, [bans.describe(key) async for key in _in_steps(list(bans.entries))]))

    # ---- retained messages

    async def list_retained(self, topic_filter: str) -> list[Message]:
        check_text("topic_filter", topic_filter)
        check_topic_filter(topic_filter)
        messages: list[Message] = []
        for index, chunk in enumerate(await self._core.router.find_retained(topic_filter, strict=True)):
            if index:
                await sleep(0)
            messages += (as_message(each).with_() for each in chunk)
        return messages

    async def get_retained(self, topic_name: str) -> Message | None:
        check_text("topic_name", topic_name)
        if has_wildcard(topic_name):
            raise TopicNameInvalid("topic name contains a wildcard; for a filter, loop over list_retained()")
        check_topic_name(topic_name)
        return next(
            (each for each in await self.list_retained(topic_name) if each.topic_name == topic_name), None
        )

    async def delete_retained(self, topic_name: str) -> bool:
        if await self.get_retained(topic_name) is None:
            return False
        await self._core.publishing.publish(PROGRAM, Message(topic_name, b"", 1, True))
        return True

    # ---- acting for one client

    async def send(self, client_id: str, message: Message) -> bool:
        core = self._core
        check_topic_name(message.topic_name)
        session = self._find_session(client_id)
        if session is None or not core.router.may_receive(session, message.topic_name):
            return False
        was_dropped = not (session.connected or message.qos or core.config.limits.queue_qos_0)

        def notice_drop(_client_id: str, dropped: Message | None, _reason: str) -> None:
            nonlocal was_dropped
            if dropped is not None and (dropped.original or dropped) is message:
                was_dropped = True

        core.drop_observers.append(notice_drop)
        try:
            subscription = Subscription(message.topic_name, core.config.limits.maximum_qos)
            receipt = core.publishing.deliver(PROGRAM, message, session, subscription)
        finally:
            core.drop_observers.remove(notice_drop)
        await core.publishing.wait_for(PROGRAM, receipt, message.qos)
        return not was_dropped

    async def subscribe_client(self, client_id: str, topic_filter: str, qos: int) -> bool:
        core = self._core
        check_text("topic_filter", topic_filter)
        check_qos(qos)
        session = self._writable_session(client_id)
        source = Sender("program", client_id, session=session)
        await core.subscriptions.authorize(source, SubscribeRequest(topic_filter, qos))  # only the limits
        if session is None:
            return False
        qos = min(qos, core.config.limits.maximum_qos)
        subscription = Subscription(topic_filter, qos, share_name=split_share(topic_filter)[0]).as_assigned()
        prepared = await core.subscriptions.prepare(source, subscription)
        directory = core.sessions.directory
        await directory.before_subscribe(session, bool(subscription.share_name))
        if self._writable_session(client_id) is not session:
            return False
        if topic_filter not in session.subscriptions:
            core.subscriptions.check_quota(topic_filter, len(session.subscriptions))
            if session.state_recorder is not None and not core.journal.try_grow(topic_filter):
                raise core.journal.full_error()
        changes = core.journal.change_count
        existed = add_subscription(core, session, subscription, prepared)
        core.subscriptions.activate(session, subscription)
        if client := core.clients.get(client_id):
            core.hooks.on_subscribed(client.info, SubscribeRequest(topic_filter, qos), qos, 0)
        if not (existed or subscription.share_name):
            await self._send_retained(session, subscription)
        if subscription.share_name:
            await directory.sync_groups()
        await self._commit(changes)
        return True

    async def _send_retained(self, session: Session, subscription: Subscription) -> None:
        core = self._core
        chunks = await core.subscriptions.initial_messages(subscription.topic_filter)
        client = core.clients.get(session.client_id)
        if client is not None and client.session is session:
            RetainedFeed(core, session, subscription).start(chunks, InitialWork())
            return
        async for retained in _in_steps(chain.from_iterable(chunks)):
            if subscription.topic_filter not in session.subscriptions:
                return
            message = as_message(retained)
            if core.router.still_retained([retained]) and core.router.may_receive(
                session, message.topic_name
            ):
                allowed = core.router.apply_delivery_hooks(session.client_id, message)
                if allowed is not None:
                    owed_feeds.deliver_retained(session, allowed, subscription.qos, ())

    async def unsubscribe_client(self, client_id: str, topic_filter: str) -> bool:
        core = self._core
        check_text("topic_filter", topic_filter)
        check_topic_filter(topic_filter)
        await core.sessions.directory.route_earlier_messages()
        session = self._writable_session(client_id)
        changes = core.journal.change_count
        if session is None or not remove_subscription(core, session, topic_filter):
            return False
        if client := core.clients.get(client_id):
            core.hooks.on_unsubscribed(client.info, topic_filter, 0)
        await self._commit(changes)
        return True

    def _writable_session(self, client_id: str) -> Session | None:
        """Return the session, if any. Raise BrokerError if a change to it could not be stored."""
        self._core.journal.check_open()
        session = self._find_session(client_id)
        if session is not None and session.state_recorder is not None:
            self._core.journal.check_writable()
        return session

    async def _commit(self, changes: int) -> None:
        """Wait until everything after the journal's count *changes* is stored."""
        journal = self._core.journal
        await journal.wait_committed(journal.require_commit(changes), None)


def _subscriptions_of(session: Session) -> list[SubscriptionInfo]:
    return [describe_subscription(session.client_id, each) for each in session.subscriptions.values()]


async def _in_steps(items: Iterable[T]) -> AsyncIterator[T]:
    for count, item in enumerate(items, 1):
        if count % ITEMS_PER_STEP == 0:
            await sleep(0)
        yield item
