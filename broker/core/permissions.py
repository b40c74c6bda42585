"""Caches the topics that hooks allow each client to publish to."""

from __future__ import annotations

import asyncio
from typing import Final

from broker.core.denials import Denials
from broker.errors import MqttError, NotAuthorized
from broker.hook.base import ClientInfo
from broker.hook.dispatch import HookCaller
from broker.hook.validation import HookMethod, hook_failure_error, invalid_result_error, raise_if_refusal
from broker.runtime.diagnostics import quote

# cached permissions over all connections; the cache is cleared when full
MAX_CACHED_PERMISSIONS: Final = 16_384
MAX_CACHED_TOPIC_BYTES: Final = 256  # longest cached topic, in bytes
NO_TOPICS: Final[set[bytes]] = set()  # shared; never modified


class PermissionCache:
    """Caches the topics that `may_publish` allowed for each connection. Refusals are not cached.

    The fast lane reads the sets directly, so topics are in wire format, including the length prefix.
    Sets are cleared in place because the fast lane may hold a reference.
    """

    __slots__ = ("_allowed", "_caller", "_count", "_invalidations", "_methods", "denials", "restored_wills")

    def __init__(self, methods: tuple[HookMethod, ...], caller: HookCaller) -> None:
        """*methods* are the `may_publish` handlers."""
        self._methods = methods
        self._caller = caller
        self._allowed: dict[ClientInfo, set[bytes]] = {}  # holds no empty sets
        self._count = 0  # topics in all sets
        self._invalidations = 0
        self.denials: Denials | None = None  # is told when a topic is allowed
        self.restored_wills: dict[str, bool] = {}  # answers from before the restart, by ClientID

    def __len__(self) -> int:
        """Return the number of cached permissions."""
        return self._count

    def allowed_topics(self, client: ClientInfo) -> set[bytes]:
        """Return the cached topics of *client*. The caller must not modify the set."""
        return self._allowed.get(client, NO_TOPICS)

    def check(self, client: ClientInfo, topic_name: str) -> None:
        """Raise MqttError unless the client may publish to the topic. Call the hooks on a cache miss."""
        name = topic_name.encode()
        topic = len(name).to_bytes(2, "big") + name
        if topic not in self._allowed.get(client, NO_TOPICS):
            self.load(client, topic, topic_name)

    def load(self, client: ClientInfo, topic: bytes, topic_name: str) -> None:
        """Like `check`, for an encoded *topic* that is not cached."""
        before = self._invalidations
        self.check_uncached(client, topic_name)
        if self.denials is not None:
            self.denials.resolve(client.client_id, topic_name)
        # If a hook called ask_again, the answers of earlier hooks may be out of date.
        if before == self._invalidations and len(topic) <= MAX_CACHED_TOPIC_BYTES + 2:
            self._remember(client, topic)

    def check_uncached(self, client: ClientInfo, topic_name: str) -> None:
        """Like `check`, but without reading or updating the cache."""
        earlier_answer = self.restored_wills.get(client.client_id) if client.restored else None
        if earlier_answer is False:
            raise NotAuthorized("may_publish refused the will before the restart")
        for method in self._methods:
            if earlier_answer and not _checks_restored_wills(method):
                continue
            try:
                result = self._caller.call_now(method, (client, topic_name))
            except MqttError:
                raise
            except (Exception, asyncio.CancelledError) as error:  # raised by the hook itself
                raise hook_failure_error(method) from error
            if result is False:
                cause = _explain_refusal(method, client, topic_name)
                raise NotAuthorized(
                    f"{quote(client.client_id)} may not publish to {quote(topic_name)}: {cause}"
                )
            if result is not True:
                raise_if_refusal(method, result)
                raise invalid_result_error(method, result, "bool")

    def _remember(self, client: ClientInfo, topic: bytes) -> None:
        if self._count >= MAX_CACHED_PERMISSIONS:
            self.invalidate_all()
        topics = self._allowed.get(client)
        if topics is None:
            topics = self._allowed[client] = set()
        self._count -= len(topics)
        topics.add(topic)
        self._count += len(topics)

    def invalidate(self, client: ClientInfo) -> None:
        """Clear the cached permissions of one client."""
        self._invalidations += 1
        topics = self._allowed.pop(client, NO_TOPICS)
        self._count -= len(topics)
        if topics:
            topics.clear()

    def invalidate_all(self) -> None:
        """Clear the whole cache."""
        self._invalidations += 1
        for topics in self._allowed.values():
            topics.clear()
        self._allowed.clear()
        self._count = 0


def _checks_restored_wills(method: HookMethod) -> bool:
    hook = getattr(method.call, "__self__", None)
    return bool(getattr(hook, "checks_restored_wills", False))


def _explain_refusal(method: HookMethod, client: ClientInfo, topic_name: str) -> str:
    explain = getattr(getattr(method.call, "__self__", None), "explain_refusal", None)
    return str(explain(client, topic_name)) if explain else f"{method.hook}.may_publish returned False"
