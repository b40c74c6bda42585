"""Serve the `$queue/` and `$stream/` filters of MQTT sessions."""

from __future__ import annotations

import logging
from contextlib import suppress
from functools import partial
from typing import Any

from broker.core.filter_provider import FilterProvider
from broker.core.replies import OTHER_NAME
from broker.core.source import Source
from broker.errors import MqttError, NotAuthorized, TopicFilterInvalid
from broker.packet.packets import Connect, Properties
from broker.queues.consumer import ConsumerContext
from broker.queues.handlers.names import handler_filter
from broker.queues.handlers.queues import HandlerQueues
from broker.queues.idle_workers import IdleWorkers, would_lose_jobs
from broker.queues.membership import Membership
from broker.queues.names import (
    QUEUE,
    InvalidOption,
    ReadOptions,
    Target,
    parse_filter,
    parse_options,
    refusal,
)
from broker.queues.restore import restore_feed
from broker.queues.scheduler import Scheduler
from broker.queues.session_feed import SessionFeed
from broker.queues.storage.session_states import RestoredState
from broker.runtime.diagnostics import quote
from broker.session.session import NEVER_EXPIRES_INTERVAL, Session
from broker.topic.name import split_share
from broker.topic.subscription import Subscriber, Subscription

logger = logging.getLogger("broker.queues")


class QueueProvider(FilterProvider):
    """Passes each subscription to the feed of its session."""

    exclusive = True

    def __init__(
        self,
        context: ConsumerContext,
        membership: Membership,
        handlers: HandlerQueues,
        prefixes: tuple[str, ...],
    ) -> None:
        self._handlers = handlers
        self._context = context
        self._membership = membership
        self._prefixes = prefixes
        self.scheduler = Scheduler()
        self.idle_workers = IdleWorkers(context.core)
        for prefix in prefixes:
            context.core.subscriptions.add_provider(prefix, self)
        if QUEUE in prefixes:
            context.core.on_session_attached.append(self._connected)

    def _feed(self, session: Subscriber) -> SessionFeed:
        assert isinstance(session, Session)
        feed = session.optional.source
        if isinstance(feed, SessionFeed):
            return feed
        return SessionFeed(session, self._context, self._membership, self.scheduler)

    def _check_enabled(self, target: Target) -> None:
        if target.log_name.startswith(QUEUE) and QUEUE not in self._prefixes:
            raise refusal(TopicFilterInvalid, "queues are disabled")

    def serves(self, subscriber: Subscriber, topic_filter: str) -> bool:
        """Leave `Broker.subscribe`, and filters such as `$queue/#` that 0.1.0 stored, to the router."""
        if not isinstance(subscriber, Session) or not split_share(topic_filter)[1].startswith(self._prefixes):
            return False
        try:
            self._check_enabled(parse_filter(topic_filter)[0])
        except MqttError:
            return False
        return True

    def permission_filter(self, topic_filter: str) -> str:
        target, _ = parse_filter(topic_filter)
        return target.log_name if target.is_stream else topic_filter

    async def prepare(
        self, source: Source, subscription: Subscription, properties: Properties
    ) -> ReadOptions:
        target, start = parse_filter(subscription.topic_filter)
        self._check_enabled(target)
        options = parse_options(properties, target, start)
        if target.group:
            self._check_group(source, target, options)
        if source.session is None:
            return options
        if not self._may_create(source.session, target.log_name):
            topic_filter = quote(handler_filter(target.log_name))
            raise refusal(NotAuthorized, f"the client may not read all topics of {topic_filter}")
        if would_lose_jobs(target, subscription.qos):
            existing = source.session.subscriptions.get(subscription.topic_filter)
            if existing is None or would_lose_jobs(target, existing.qos):
                self.idle_workers.add(source.session, subscription.topic_filter, target)
            raise refusal(InvalidOption, self.idle_workers.explain())
        if options.report is not None:
            await self._handlers.adopt(
                target.log_name, options.report, partial(self._may_read, source.session)
            )
        return (await self._membership.prepare(self._feed(source.session), [target], options))[0]

    def _may_read(self, session: Session, log_name: str) -> bool:
        is_readable = self._context.core.router.ask_permission(session, log_name).verdict()
        return is_readable and self._may_create(session, log_name)

    def _may_create(self, session: Session, log_name: str) -> bool:
        """A handler's full queue refuses publishers, so a new one must not collect the topics of others."""
        grants = self._context.core.access.grants
        if grants is None or log_name in self._context.logs or not (topic_filter := handler_filter(log_name)):
            return True
        any_topic = topic_filter.replace("+", OTHER_NAME).replace("#", OTHER_NAME)
        grant: Any = session.optional.grant
        return grants.may_read(grant, session.user_name, session.client_id, any_topic)

    def _check_group(self, source: Source, target: Target, options: ReadOptions) -> None:
        hooks = self._context.core.hooks
        info = source.info if hooks.has_hooks else None
        if info is None:
            return
        if not hooks.may_join_group(info, target.group, target.queue).verdict():
            raise refusal(NotAuthorized, f"the client may not join group {quote(target.group)}")
        if options.seek is not None and not hooks.may_move_group(info, target.group, target.queue).verdict():
            raise refusal(NotAuthorized, f"the client may not move group {quote(target.group)}")

    def subscribed(self, subscriber: Subscriber, subscription: Subscription, prepared: ReadOptions) -> None:
        feed = self._feed(subscriber)
        feed.subscribe(subscription, parse_filter(subscription.topic_filter)[0], prepared)
        self.idle_workers.discard(feed.client_id, subscription.topic_filter)

    def unsubscribed(self, subscriber: Subscriber, topic_filter: str) -> None:
        feed = self._feed(subscriber)
        feed.unsubscribe(topic_filter)
        self.idle_workers.discard(feed.client_id, topic_filter)

    def _connected(self, session: Session, connect: Connect) -> None:
        """Remember what CONNECT says about the registration, if the session itself does not show it."""
        properties = connect.properties
        if not properties:
            return
        option = dict(properties.get("user_property", ())).get("queue-persistent")
        is_capped = (
            session.expiry_interval < NEVER_EXPIRES_INTERVAL == properties.get("session_expiry_interval")
        )
        if option is None and not is_capped:
            return
        feed = self._feed(session)
        feed.persistent_option = "true" if option is None else option
        with suppress(MqttError):
            self._membership.update_registration(feed)

    # ---- restarts

    async def load(self) -> None:
        logs = self._context.logs
        for client_id, stored in logs.session_states.take_restored().items():
            session = self._context.core.sessions.get(client_id)
            if session is None or session.state_recorder is None:
                logs.session_states.delete(client_id)
            else:
                await self.restore_feed(session, stored)

    async def restore_feed(self, session: Session, stored: RestoredState) -> None:
        feed = self._feed(session)
        try:
            await restore_feed(feed, stored, self._context.logs, self._membership)
        except (LookupError, TypeError, ValueError, MqttError) as error:
            text = "cannot restore the queue deliveries of %s; it continues from its cursors: %r"
            logger.error(text, quote(session.client_id), error)
        for topic_filter in tuple(feed.members):
            if not self.serves(session, topic_filter):  # the settings have changed
                feed.unsubscribe(topic_filter)

    def restored(self, session: Session, subscription: Subscription) -> None:
        feed = self._feed(session)
        if subscription.topic_filter in feed.members:
            return
        target, _ = parse_filter(subscription.topic_filter)
        if would_lose_jobs(target, subscription.qos):  # releases up to 0.16.0 granted it
            self.idle_workers.add(session, subscription.topic_filter, target)
            text = self.idle_workers.describe([session.client_id], target)
            self._context.warnings.log(logging.WARNING, "qos", session.client_id, "%s", text)
            return
        member = feed.member_for(subscription, target)
        if member.target.is_stream:
            feed.save_member(member)
            feed.save()
        else:
            member.cursor = self._membership.registered_cursor(member)
