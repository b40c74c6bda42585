"""The rules of subscribing. This is the only code that changes the subscription tree."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from itertools import chain, islice
from sys import getsizeof
from typing import Any, Final

from broker.config import Limits
from broker.core.filter_provider import FilterProvider
from broker.core.router import MessageRouter
from broker.core.source import Source
from broker.errors import MqttError, NotAuthorized, QuotaExceeded, TopicFilterInvalid
from broker.hook.base import ClientInfo
from broker.hook.hooks import Hooks
from broker.hook.restrictions import LoginRules
from broker.packet.message import Message, Retained, as_message
from broker.packet.packets import NO_PROPERTIES, Properties, SubscribeRequest
from broker.runtime.diagnostics import LogLimiter, quote
from broker.session import withdrawal
from broker.session.context import SessionContext
from broker.session.session import Session
from broker.store.base import RetainedSearch
from broker.store.retained import EMPTY_SEARCH
from broker.topic.name import check_topic_filter, has_wildcard, levels, split_share
from broker.topic.subscription import Subscriber, Subscription, footprint

log = logging.getLogger("broker.access")

PROVIDED_CHUNK_MESSAGES: Final = 256

Prepared = Mapping[FilterProvider, Any]


class Subscriptions:
    """A front end subscribes by calling `authorize`, `prepare` and `add`, confirming, and then `activate`."""

    def __init__(
        self,
        limits: Limits,
        hooks: Hooks,
        router: MessageRouter,
        context: SessionContext,
        flush_pending: Callable[[], None],
    ) -> None:
        self._limits = limits
        self._hooks = hooks
        self._router = router
        self._tree = router.tree
        self._context = context
        self._flush_pending = flush_pending
        self._warnings = LogLimiter(log)
        self._providers: list[tuple[str, FilterProvider]] = []
        self._prefixes: tuple[str, ...] = ("$share/",)  # filters that may have a provider
        self._restored: list[tuple[FilterProvider, Session, Subscription]] = []

    def add_provider(self, prefix: str, provider: FilterProvider) -> None:
        """Let *provider* serve the filters that begin with *prefix*, after any `$share/<name>/`."""
        self._providers.append((prefix, provider))
        self._prefixes += (prefix,)

    def _providers_for(self, topic_filter: str, subscriber: Subscriber | None = None) -> list[FilterProvider]:
        if not topic_filter.startswith(self._prefixes):
            return []
        unshared = split_share(topic_filter)[1]
        return [
            provider
            for prefix, provider in self._providers
            if unshared.startswith(prefix)
            and (subscriber is None or provider.serves(subscriber, topic_filter))
        ]

    # ---- deciding

    async def authorize(self, source: Source, request: SubscribeRequest) -> SubscribeRequest:
        """Return the request as `on_subscribe` grants it. Raise MqttError if a hook or a limit refuses it."""
        info = source.info if self._hooks.has_hooks else None
        if info is not None:
            request = await self.ask_hooks(source, request)
        self._check_filter(request.topic_filter)
        if info is not None:
            if info.login is not None:
                unshared = split_share(self.permission_filter(request.topic_filter))[1]
                await info.login.before_subscribe(info.client_id, unshared)
            self._check_readable(info, request.topic_filter)
        return request

    async def ask_hooks(self, source: Source, request: SubscribeRequest) -> SubscribeRequest:
        """Like `authorize`, but ask only `on_subscribe`. The source must have a ClientInfo."""
        info = source.info
        assert info is not None
        requested = request.topic_filter
        check_topic_filter(requested)
        shown = self.permission_filter(requested)
        if shown == requested:
            return await self._hooks.on_subscribe(info, request)
        granted = await self._hooks.on_subscribe(info, replace(request, topic_filter=shown))
        return replace(granted, topic_filter=_restore_prefix(requested, shown, granted.topic_filter))

    def permission_filter(self, topic_filter: str) -> str:
        """Return the filter that permissions apply to, such as `a/b` for `$stream/a/b`."""
        for provider in self._providers_for(topic_filter):
            topic_filter = provider.permission_filter(topic_filter)
        return topic_filter

    def _check_readable(self, info: ClientInfo, topic_filter: str) -> None:
        """Refuse a queue or stream that the client may not read, because subscribing creates or moves state.

        Ordinary MQTT filters are granted, as in mosquitto, and the router filters their messages.
        """
        permissions = self._router.read_permissions
        if permissions is None:
            return
        providers = self._providers_for(topic_filter)
        topic_filter = self.permission_filter(topic_filter)
        if (_is_exclusive(providers) or info.protocol != "mqtt") and not has_wildcard(topic_filter):
            permissions.check(info, split_share(topic_filter)[1])
        rules = None if info.login is None else info.login.rules
        if isinstance(rules, LoginRules) and rules.rules_out(
            info.user_name, info.client_id, split_share(topic_filter)[1]
        ):
            text = "client %s gets no messages on %s, because its login lets it read no such topic"
            self._warnings.log(
                logging.WARNING,
                "unreadable",
                info.client_id,
                text,
                quote(info.client_id),
                quote(topic_filter),
            )

    def _check_filter(self, topic_filter: str) -> None:
        check_topic_filter(topic_filter)
        max_levels = self._limits.maximum_topic_levels
        if levels(split_share(topic_filter)[1]) > max_levels:
            raise TopicFilterInvalid(
                f"the filter has too many levels (limits.maximum_topic_levels = {max_levels})"
            )
        max_bytes = self._limits.maximum_topic_bytes
        if len(topic_filter.encode()) > max_bytes:
            raise TopicFilterInvalid(f"the filter is too long (limits.maximum_topic_bytes = {max_bytes})")

    def check_quota(self, topic_filter: str, count: int, pending_bytes: int = 0) -> int:
        """Return the memory that a new filter takes, or raise QuotaExceeded.

        The subscriber has *count* filters, of which those not yet added take *pending_bytes*.
        """
        maximum = self._limits.maximum_subscriptions
        if count >= maximum:
            raise QuotaExceeded(f"too many subscriptions (limits.maximum_subscriptions = {maximum})")
        size = footprint(topic_filter, self._context.overhead)
        if not self._context.budget.has_room(pending_bytes + size):
            raise QuotaExceeded("not enough memory for the subscription (capacity.maximum_bytes)")
        return size

    async def prepare(
        self, source: Source, subscription: Subscription, properties: Properties = NO_PROPERTIES
    ) -> Prepared:
        """Show the request to its providers, and return their answers for `add`. Raise MqttError."""
        prepared = {}
        for provider in self._providers_for(subscription.topic_filter):
            prepared[provider] = await provider.prepare(source, subscription, properties)
        return prepared

    # ---- changing

    def add(
        self, subscriber: Subscriber, subscription: Subscription, prepared: Prepared | None = None
    ) -> bool:
        """Add a subscription. Return True if it replaces one. Raise MqttError if a provider refuses it."""
        self._flush_pending()
        topic_filter = subscription.topic_filter
        providers = self._providers_for(topic_filter, subscriber)
        existed = False
        if providers:
            existed = isinstance(subscriber, Session) and topic_filter in subscriber.subscriptions
            _tell_subscribed(providers, subscriber, subscription, prepared or {}, existed)
        if isinstance(subscriber, Session):
            subscriber.subscribe(subscription)
        if providers and _is_exclusive(providers):
            return existed
        return self._link(subscriber, subscription)

    def _link(self, subscriber: Subscriber, subscription: Subscription) -> bool:
        existed = self._tree.subscribe(subscriber, subscription)
        if self._router.directory is not None and subscription.topic_filter.startswith("$share/"):
            self._router.directory.join(subscriber, subscription)
        return existed

    def activate(self, subscriber: Subscriber, subscription: Subscription) -> None:
        """Let the providers of a confirmed subscription begin delivering."""
        for provider in self._providers_for(subscription.topic_filter, subscriber):
            provider.activate(subscriber, subscription)

    def restore(self, session: Session, subscription: Subscription) -> None:
        """Add a subscription that *session* was given from the store."""
        providers = self._providers_for(subscription.topic_filter, session)
        self._restored.extend((provider, session, subscription) for provider in providers)
        if not _is_exclusive(providers):
            self._link(session, subscription)

    def announce_restored(self) -> None:
        """Tell the providers, which have loaded their own state by now, about the restored subscriptions."""
        for provider, session, subscription in self._restored:
            provider.restored(session, subscription)
        self._restored.clear()

    def remove(self, subscriber: Subscriber, topic_filter: str) -> bool:
        """Remove a subscription, or return False if there is none.

        Messages that a session has queued for a shared subscription go to other members.
        """
        self._flush_pending()
        if not isinstance(subscriber, Session):
            return self._unlink(subscriber, topic_filter)
        if not subscriber.unsubscribe(topic_filter):
            return False
        self._unlink(subscriber, topic_filter)
        if topic_filter.startswith("$share/"):
            queued = withdrawal.pop_queued_shared(subscriber, topic_filter)
            self._router.redistribute_shared(subscriber, queued)
            withdrawal.move_shared_later(subscriber, [topic_filter])
        return True

    def remove_session(self, session: Session) -> None:
        """Stop routing to a session that is ending, and pass its shared messages to other members.

        QoS 2 messages that were sent already must not go to another client [MQTT5 4.8.2].
        """
        for topic_filter in tuple(session.subscriptions):
            self._unlink(session, topic_filter)
        unfinished = [*withdrawal.pop_unacknowledged_shared(session), *withdrawal.pop_queued_shared(session)]
        self._router.redistribute_shared(session, unfinished)

    def forget_session(self, session: Session) -> None:
        """Stop routing to a session that continues on another node. It stays in its groups and queues."""
        if self._router.directory is not None:
            self._router.directory.release(session)
        for topic_filter in session.subscriptions:
            self._tree.unsubscribe(session, topic_filter)

    def is_routed(self, subscriber: Subscriber, subscription: Subscription) -> bool:
        """Return False if a provider serves the subscription instead of the router."""
        return not _is_exclusive(self._providers_for(subscription.topic_filter, subscriber))

    def _unlink(self, subscriber: Subscriber, topic_filter: str) -> bool:
        providers = self._providers_for(topic_filter, subscriber)
        if not self._tree.unsubscribe(subscriber, topic_filter) and not _is_exclusive(providers):
            return False
        if self._router.directory is not None:
            self._router.directory.leave(subscriber, topic_filter)
        for provider in providers:
            provider.unsubscribed(subscriber, topic_filter)
        return True

    # ---- the first messages of a subscription

    async def initial_messages(self, topic_filter: str) -> RetainedSearch:
        """Return provided and retained messages in chunks. The caller applies the delivery hooks."""
        providers = self._providers_for(topic_filter)
        hook_store = self._router.hook_store
        if hook_store is None or _is_exclusive(providers):
            return self._builtin_initial_messages(providers, topic_filter)
        retained = await hook_store.find(topic_filter, is_subscribed=True)
        return ProvidedSearch(providers, topic_filter, retained) if providers else retained

    def deliver_initial_messages(
        self, topic_filter: str, subscriber: Subscriber, deliver: Callable[[Message], None]
    ) -> None:
        """Like `initial_messages`, for a caller that cannot wait. The messages of a hook follow later."""
        providers = self._providers_for(topic_filter, subscriber)
        hook_store = self._router.hook_store
        if hook_store is None or _is_exclusive(providers):
            chunks = self._builtin_initial_messages(providers, topic_filter)
        else:
            chunks = ProvidedSearch(providers, topic_filter, EMPTY_SEARCH)
            hook_store.deliver_later(topic_filter, deliver)
        for message in chain(*chunks):
            deliver(as_message(message))

    def _builtin_initial_messages(self, providers: list[FilterProvider], topic_filter: str) -> RetainedSearch:
        retained = self._router.retained.find_in_chunks(topic_filter, self._context.clock())
        if not providers:
            return retained
        return ProvidedSearch(providers, topic_filter, EMPTY_SEARCH if _is_exclusive(providers) else retained)


class ProvidedSearch:
    """A RetainedSearch that begins with the messages of providers. After a pause, it asks them again."""

    def __init__(self, providers: list[FilterProvider], topic_filter: str, retained: RetainedSearch) -> None:
        self._providers = providers
        self._topic_filter = topic_filter
        self._retained = retained
        self._provided: Iterator[list[Retained]] | None = _provided_messages(providers, topic_filter)
        self._sent_topics: set[str] = set()

    def __iter__(self) -> Iterator[list[Retained]]:
        return self

    def __next__(self) -> list[Retained]:
        chunk = None if self._provided is None else next(self._provided, None)
        if chunk is None:
            self._provided = None
            self._sent_topics.clear()
            return next(self._retained)
        chunk = [each for each in chunk if as_message(each).topic_name not in self._sent_topics]
        self._sent_topics.update([as_message(each).topic_name for each in chunk])
        return chunk

    def pause(self, unsent: list[Retained]) -> int:
        if self._provided is None:
            return self._retained.pause(unsent)
        self._provided = _provided_messages(self._providers, self._topic_filter)
        self._sent_topics -= {as_message(each).topic_name for each in unsent}
        return (
            self._retained.pause([]) + getsizeof(self._sent_topics) + sum(map(getsizeof, self._sent_topics))
        )

    def release(self) -> None:
        self._retained.release()

    def resume(self, wake: Callable[[], None]) -> bool:
        return self._retained.resume(wake)


def _is_exclusive(providers: list[FilterProvider]) -> bool:
    return any(provider.exclusive for provider in providers)


def _provided_messages(providers: list[FilterProvider], topic_filter: str) -> Iterator[list[Retained]]:
    for provider in providers:
        messages: Iterator[Retained] = iter(provider.initial_messages(topic_filter))
        while chunk := list(islice(messages, PROVIDED_CHUNK_MESSAGES)):
            yield chunk


def _tell_subscribed(
    providers: list[FilterProvider],
    subscriber: Subscriber,
    subscription: Subscription,
    prepared: Prepared,
    existed: bool,
) -> None:
    """Tell each provider. If one refuses a new subscription, undo it for the earlier ones."""
    for index, provider in enumerate(providers):
        try:
            provider.subscribed(subscriber, subscription, prepared.get(provider))
        except MqttError:
            if not existed:
                for earlier in providers[:index]:
                    earlier.unsubscribed(subscriber, subscription.topic_filter)
            raise


def _restore_prefix(requested: str, shown: str, granted: str) -> str:
    """Apply a hook's rewrite of the *shown* filter to the filter that the client *requested*."""
    if granted == shown:
        return requested
    if not requested.endswith(shown):
        raise NotAuthorized("on_subscribe changed a filter that cannot be rewritten")
    return requested.removesuffix(shown) + granted
